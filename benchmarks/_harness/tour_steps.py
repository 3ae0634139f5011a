"""The training step of docs/tour.md, with the papers' models and the README's transforms."""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ... import speech, vision
from ...core.gossip import topology
from ...core.gossip.gossip import dpsgd
from ...core.gradient_compression import sparse_adamw
from ...core.quantization import quantize, straight_through
from ...language.translation.config import PRESETS as TRANSFORMERS
from ...language.translation.transformer import Transformer

MESH_SHAPE, AXES = (2, 4), ("site", "host")
LEARNING_RATE = 1e-3
_SYMBOLS = 46  # the papers' characters, with the blank
_LABELS_PER_FRAME = 0.3  # 15 letters a second, in frames of 20 ms

# Keyword arguments of `quantize`, by a name for tables.
QUANTIZATIONS: dict[str, dict[str, Any]] = {
    "int4_bac": {"policy": "int4_bac"},
    "w4a8": {"activation_bits": 8},
}


@dataclasses.dataclass(frozen=True)
class Workload:
    """A model with its loss, and the batch of one device."""

    loss: Callable[..., jax.Array]  # of the variables, a random key and the batch's arrays
    variables: Any  # only shapes and dtypes
    batch: tuple[np.ndarray, ...]
    apply: Callable[..., Any]  # which `straight_through` traces, with `inputs`
    inputs: tuple[np.ndarray, ...]


def rnnt(
    rows: int = 64,
    frames: int = 210,
    quantization: str | None = None,
    preset: str = "2108.12074",
    dtype: Any = None,
    **sizes: Any,
) -> Workload:
    """An RNN-T, by default that of arXiv:2108.12074; `sizes` replace fields of the preset."""
    config = dataclasses.replace(speech.TransducerConfig.preset(preset), **sizes)
    model = _quantize(speech.Transducer(config, _SYMBOLS, dtype=dtype), quantization)
    random = np.random.default_rng(0)
    batch = (
        random.standard_normal((rows, frames, 240), np.float32),
        np.zeros((rows, frames), np.float32),
        random.integers(1, _SYMBOLS, (rows, math.ceil(_LABELS_PER_FRAME * frames)), np.int32),
    )

    def loss(variables: Any, key: jax.Array, features: Any, paddings: Any, labels: Any) -> Any:
        network = model.bind(variables, rngs={"dropout": key})
        encoded, paddings = network.encode(features, paddings, deterministic=False)
        predicted = network.predict(labels, deterministic=False)
        arrays = encoded, predicted, paddings, labels, labels == 0
        return speech.joint_transducer_loss(network.join, *arrays).mean()

    inputs = tuple(x[:1, :8] for x in batch)
    return Workload(loss, _trace_init(model, inputs), batch, model.apply, inputs)


def dblstm(
    rows: int = 256,
    frames: int = 21,
    quantization: str | None = None,
    states: int = 32_000,
    dtype: Any = None,
    **sizes: Any,
) -> Workload:
    """The DBLSTM of arXiv:2110.11199; `sizes` replace fields of its configuration."""
    config = dataclasses.replace(speech.AcousticModelConfig.preset("2110.11199"), **sizes)
    model = _quantize(speech.AcousticModel(config, states, dtype=dtype), quantization)
    random = np.random.default_rng(0)
    batch = (
        random.standard_normal((rows, frames, 260), np.float32),
        np.zeros((rows, frames), np.float32),
        random.integers(0, states, (rows, frames), np.int32),
    )

    def loss(variables: Any, key: jax.Array, features: Any, paddings: Any, targets: Any) -> Any:
        rngs = {"dropout": key}
        logits = model.apply(variables, features, paddings, deterministic=False, rngs=rngs)
        return _cross_entropy(logits, targets).mean(where=paddings == 0)

    inputs = tuple(x[:1, :8] for x in batch[:2])
    return Workload(loss, _trace_init(model, inputs), batch, model.apply, inputs)


def resnet(
    name: str = "resnet50", rows: int = 32, size: int = 224, classes: int = 1000, width: float = 1.0
) -> Workload:
    """A ResNet on square images of `size` pixels."""
    model, random = vision.create(name, classes, width=width), np.random.default_rng(0)
    images = random.standard_normal((rows, size, size, 3), np.float32)

    def forward(params: Any, images: Any) -> Any:
        return model.apply({"params": params}, images, train=True, mutable="batch_stats")

    def loss(params: Any, key: jax.Array, images: Any, labels: Any) -> Any:
        return _cross_entropy(forward(params, images)[0], labels).mean()

    batch, inputs = (images, random.integers(0, classes, rows, np.int32)), (images[:1],)
    return Workload(loss, _trace_init(model, inputs)["params"], batch, forward, inputs)


def transformer(preset: str = "base", vocabulary: int = 37_000) -> Workload:
    """A translation model, on 100 pairs of 32 tokens."""
    model = Transformer(TRANSFORMERS[preset], vocabulary)
    tokens = np.random.default_rng(0).integers(3, vocabulary, (100, 32), np.int32)

    def loss(variables: Any, key: jax.Array, source: Any, target: Any) -> Any:
        logits = model.apply(variables, source, target, deterministic=False, rngs={"dropout": key})
        return _cross_entropy(logits, target).mean()

    inputs = tokens[:1], tokens[:1]
    variables = {"params": _trace_init(model, inputs)["params"]}
    return Workload(loss, variables, (tokens, tokens), model.apply, inputs)


def _quantize(model: Any, quantization: str | None) -> Any:
    return model if quantization is None else quantize(model, **QUANTIZATIONS[quantization])


def _trace_init(model: Any, inputs: tuple[np.ndarray, ...]) -> Any:
    return jax.eval_shape(lambda: model.init(jax.random.key(0), *inputs))


def _cross_entropy(logits: Any, labels: Any) -> jax.Array:
    return jnp.asarray(optax.softmax_cross_entropy_with_integer_labels(logits, labels))


def draw_variables(workload: Workload) -> Any:
    """Small random variables, without the time that the model's initializers take to compile."""
    random = np.random.default_rng(0)
    return jax.tree.map(
        lambda x: jnp.asarray(random.uniform(-0.05, 0.05, x.shape).astype(x.dtype)),
        workload.variables,
    )


def adamw(workload: Workload) -> optax.GradientTransformation:
    """The baseline: AdamW on the mean of all devices' gradients."""
    del workload

    def average(gradients: Any, params: Any) -> Any:
        means = jax.lax.pmean(gradients, AXES)
        return jax.tree.map(lambda x: jax.lax.pcast(x, AXES, to="varying"), means)

    return optax.chain(optax.stateless(average), optax.adamw(LEARNING_RATE))


def three_transforms(workload: Workload) -> optax.GradientTransformation:
    """The tour's optimizer: sparse gradients between sites, gossip among hosts, 4-bit weights."""
    sparse = sparse_adamw(LEARNING_RATE, rate=20, axis_name="site")
    mixed = dpsgd(sparse, topology.ring(MESH_SHAPE[1]), axis_name="host")
    return straight_through(mixed, workload.apply, *workload.inputs)


def make_step(
    mesh: jax.sharding.Mesh,
    optimizer: optax.GradientTransformation,
    loss: Callable[..., jax.Array] | None,
) -> Callable[..., Any]:
    """Returns ``step(replicas, keys, batch)``, not yet jitted.

    Without a loss, the third argument is the gradients, so that only the optimizer runs.
    """

    @jax.shard_map(mesh=mesh, in_specs=jax.P(AXES), out_specs=jax.P(AXES))
    def step(*arguments: Any) -> Any:
        (variables, state), key, batch = jax.tree.map(lambda x: x[0], arguments)
        gradients = batch if loss is None else jax.grad(loss)(variables, key, *batch)
        updates, state = optimizer.update(gradients, state, variables)
        return jax.tree.map(lambda x: x[None], (optax.apply_updates(variables, updates), state))

    return step


def compile_step(
    mesh: jax.sharding.Mesh,
    optimizer: optax.GradientTransformation,
    workload: Workload,
    *,
    only_optimizer: bool = False,
) -> Any:
    """Compiles the step for a mesh whose devices need not exist; it donates the replicas."""
    replica = workload.variables, jax.eval_shape(optimizer.init, workload.variables)
    key = jax.eval_shape(jax.random.key, 0)
    sharding = jax.NamedSharding(mesh, jax.P(AXES))
    arguments = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct((mesh.size, *x.shape), x.dtype, sharding=sharding),
        (replica, key, workload.variables if only_optimizer else workload.batch),
    )
    step = make_step(mesh, optimizer, None if only_optimizer else workload.loss)
    return jax.jit(step, donate_argnums=0).lower(*arguments).compile()
