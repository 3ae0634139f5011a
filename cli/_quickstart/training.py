"""Trains an image classifier on four simulated nodes: dense, ScaleCom, gossip, and DiLoCo with QAT.

    python training.py

You can copy this file: it needs only an installed gossamer, which includes the images.
Only the numbered lines differ from an ordinary flax and optax training script.
"""

import dataclasses
import functools
import math
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import numpy as np
import optax
from flax import serialization

import gossamer

NODES = 4
STEPS, BATCH = 400, 128  # the global batch size
HIDDEN_UNITS = 128
LEARNING_RATE = 3e-3  # the best of 0.001, 0.003 and 0.01 for dense training, on the validation set
RATE = 100  # ScaleCom's compression ratio
DEVELOPMENT_IMAGES = 1000  # the validation set, split off from the training images
SCORE_EVERY = 20  # steps
AVERAGE_EVERY = 100  # steps between two scores of gossip, each of which costs a dense step


class Perceptron(nn.Module):
    """An MLP from pixels [batch, 784] to class logits [batch, 10]."""

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """Returns the logits."""
        hidden = nn.relu(nn.Dense(HIDDEN_UNITS)(x))
        return nn.Dense(10)(hidden)


class Split(NamedTuple):
    """Labeled images."""

    pixels: np.ndarray  # [images, 784], standardized
    labels: np.ndarray  # [images]


@dataclasses.dataclass(frozen=True)
class Method:
    """One way to train the network."""

    name: str
    optimizer: optax.GradientTransformation
    in_four_bits: bool = False
    is_gossip: bool = False  # whether the nodes never share a model, unless they average it


@dataclasses.dataclass(frozen=True)
class Score:
    """Validation loss and accuracy at a step."""

    step: int
    loss: float
    accuracy: float


@dataclasses.dataclass(frozen=True)
class Result:
    """A method's accuracy, traffic and model size."""

    name: str
    curve: list[Score]
    sent_bytes: float  # per node and step
    file: Path
    file_bytes: int
    accuracy: float  # test accuracy of the saved model


def find_kernels() -> Any:
    """Tells `diloco` to use Muon for both layers, which suits this classifier on validation data.

    In a larger model, omit `matrix_axes` and name the output layer "head", so that it gets AdamW.
    """
    model, pixels = Perceptron(), np.zeros((1, 784), np.float32)
    variables = jax.eval_shape(lambda: model.init(jax.random.key(0), pixels))
    return gossamer.find_matrices(variables)


def list_methods() -> list[Method]:
    """Returns the methods, which all use the learning rate that was tuned for dense training."""
    schedule = optax.cosine_decay_schedule(LEARNING_RATE, STEPS)
    # 1: replaces optax.adamw(schedule). `matrix_axes` is optional, see `find_kernels`.
    diloco = gossamer.diloco(schedule, matrix_axes=find_kernels())
    one_neighbor = gossamer.topology.one_peer_exponential(NODES)
    return [
        Method("dense", gossamer.sparse_adamw(schedule, rate=1)),  # equals optax.adamw
        Method("ScaleCom", gossamer.sparse_adamw(schedule, rate=RATE)),
        Method("gossip", gossamer.dpsgd(optax.adamw(schedule), one_neighbor), is_gossip=True),
        Method("DiLoCo + 4-bit QAT", diloco, in_four_bits=True),
    ]


@functools.cache
def read_splits() -> tuple[Split, Split, Split]:
    """Returns the training, validation and test sets of the bundled Fashion-MNIST."""
    data = gossamer.vision.open_data("fashion")

    def read(images: Any, rows: np.ndarray) -> Split:
        pixels = np.stack([images.read(row).ravel() for row in rows]).astype(np.float32) / 255
        return Split((pixels - data.scale.mean[0]) / data.scale.std[0], images.labels[rows])

    shuffled = np.random.default_rng(0).permutation(len(data.train))
    return (
        read(data.train, shuffled[DEVELOPMENT_IMAGES:]),
        read(data.train, shuffled[:DEVELOPMENT_IMAGES]),
        read(data.test, np.arange(len(data.test))),
    )


@jax.jit
def draw_weights(key: jax.Array) -> Any:
    """Returns initial weights, which are floats in quantization-aware training too."""
    return Perceptron().init(key, np.zeros((1, 784), np.float32))


def evaluate(apply: Callable[..., Any], params: Any, split: Split) -> tuple[jax.Array, jax.Array]:
    """Returns the mean cross-entropy and the accuracy."""
    logits = apply(params, split.pixels)
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, split.labels)
    return losses.mean(), (logits.argmax(-1) == split.labels).mean()


score = jax.jit(evaluate, static_argnames="apply")


def train(
    model: nn.Module, method: Method, on_score: Callable[[Score], None]
) -> tuple[Any, list[Score], float]:
    """Returns the trained weights, the validation curve, and the bytes sent per node and step."""
    # 2: the nodes share the devices that exist, so one GPU is enough.
    mesh = gossamer.make_mesh((math.gcd(NODES, jax.device_count()),), ("data",))
    optimizer = gossamer.across_nodes(method.optimizer, mesh, num_nodes=NODES)  # 3
    training, development, _ = read_splits()

    def train_step(params: Any, state: Any, batch: Split) -> tuple[Any, Any]:
        gradients = jax.grad(lambda params: evaluate(model.apply, params, batch)[0])(params)
        updates, state = optimizer.update(gradients, state, params)
        return optax.apply_updates(params, updates), state

    step = jax.jit(gossamer.per_node(train_step, mesh, batch="batch", mean_every=None))  # 4

    def draw_batch(seed: int) -> Split:
        rows = np.random.default_rng(seed).choice(len(training.labels), BATCH, replace=False)
        batch = Split(training.pixels[rows], training.labels[rows])
        return jax.device_put(batch, jax.NamedSharding(mesh, jax.P("data")))

    with jax.set_mesh(mesh):
        params = draw_weights(jax.random.key(0))
        state = jax.jit(optimizer.init)(params)
    traffic = gossamer.measure_traffic(step, params, state, draw_batch(0), mesh=mesh)

    sent_bytes, score_every = traffic.num_bytes, SCORE_EVERY
    if method.is_gossip:
        assert traffic.dense_bytes is not None
        sent_bytes, score_every = sent_bytes + traffic.dense_bytes / AVERAGE_EVERY, AVERAGE_EVERY

    curve, weights = [], params
    for number in range(1, STEPS + 1):
        # Several CPU devices may share a few cores, so none may run ahead into later steps.
        params, state = jax.block_until_ready(step(params, state, draw_batch(number)))
        if number % score_every == 0 or number == STEPS:
            # DiLoCo's `params` are those of the last round's end, and cost no traffic to score.
            needs_mean = method.is_gossip or number == STEPS
            weights = gossamer.mean_model(params, state) if needs_mean else params  # 5
            weights = jax.device_get(weights)
            loss, accuracy = score(model.apply, weights, development)
            curve.append(Score(number, float(loss), float(accuracy)))
            on_score(curve[-1])
    return weights, curve, sent_bytes


def name_file(method: Method) -> str:
    """Returns the name of the file with a method's weights."""
    if method.in_four_bits:
        return "muloco-in-4-bits.safetensors"  # MuLoCo is DiLoCo with Muon
    return f"{method.name.lower().replace(' ', '-')}.msgpack"


def run(method: Method, folder: Path, on_score: Callable[[Score], None] = print) -> Result:
    """Trains with one method, saves the model in a folder, and evaluates the saved model."""
    model = Perceptron()
    if method.in_four_bits:
        model = gossamer.quantize(model)  # 6
    weights, curve, sent_bytes = train(model, method, on_score)

    file = folder / name_file(method)
    if method.in_four_bits:
        gossamer.pack_model(model, weights).save(file)  # 7
        small = gossamer.load_pretrained(file, Perceptron())
        apply, stored = small.apply, small.params
    else:
        file.write_bytes(serialization.to_bytes(weights))
        apply, stored = model.apply, serialization.msgpack_restore(file.read_bytes())
    *_, held_out = read_splits()
    _, accuracy = score(apply, stored, held_out)
    return Result(method.name, curve, sent_bytes, file, file.stat().st_size, float(accuracy))


def describe_devices() -> str:
    """Tells where the nodes run."""
    return f"{NODES} simulated nodes on {jax.devices()[0].device_kind}"


def main() -> None:
    """Trains with each method, and saves the models in a new folder."""
    print(describe_devices())  # noqa: T201
    folder = Path(tempfile.mkdtemp(prefix="models-", dir="."))
    for method in list_methods():
        result = run(method, folder)
        print(  # noqa: T201
            f"{result.name}: {result.accuracy:.1%} accuracy, {result.sent_bytes:,.0f} bytes sent "
            f"per step, {result.file_bytes:,} bytes in {result.file}"
        )


if __name__ == "__main__":
    main()
