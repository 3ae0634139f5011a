"""The programs of the GPU benchmark in JAX. Each row has a builder of its name."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossamer

from ...speech.training.transducer_loss import transducer_loss as loss_of_logits
from .._harness import tour_steps
from .._programs.quantization import round_all
from . import rows as table

LEARNING_RATE = 1e-4
_HEAD_SIZE = 64
_BLANK_PUSH = 20.0  # more than the random logits differ


@dataclasses.dataclass(frozen=True)
class Program:
    """A function to time, with its inputs."""

    step: Callable[..., tuple[Any, Any]]  # (state, *inputs) -> (state, outputs); donates the state
    draw: Callable[[], tuple[Any, ...]]  # the inputs, which are the same in every process
    init: Callable[..., Any] = lambda *inputs: ()  # the first state
    # (state, outputs, *inputs) -> the results to check after the first step, by name
    read: Callable[..., dict[str, Any]] = lambda state, outputs, *inputs: outputs


def rnnt(
    device: Any, batch: int, frames: int, layers: int, width: int, **precision: Any
) -> Program:
    """The RNN-T of arXiv:2108.12074, without DropConnect, which PyTorch's LSTM lacks."""
    sizes: dict[str, Any] = {"encoder_layers": layers, "encoder_size": width}
    sizes |= {"predictor_size": width * 6 // 5, "dropconnect": 0.0, "embedding_dropout": 0.0}
    return _train_speech(functools.partial(tour_steps.rnnt, batch, frames, **sizes), **precision)


def dblstm(
    device: Any, batch: int, frames: int, layers: int, width: int, states: int, **precision: Any
) -> Program:
    """The DBLSTM of arXiv:2110.11199."""
    sizes: dict[str, Any] = {"states": states, "layers": layers, "size": width}
    return _train_speech(functools.partial(tour_steps.dblstm, batch, frames, **sizes), **precision)


def _train_speech(
    build: Callable[..., tour_steps.Workload], dtype: str | None = None, quantized: bool = False
) -> Program:
    workload = build(quantization="w4a8" if quantized else None, dtype=dtype and jnp.dtype(dtype))
    return _train(workload.loss, workload.variables, workload.batch)


def _train(loss: Callable[..., jax.Array], shapes: Any, batch: tuple[np.ndarray, ...]) -> Program:
    """A step of AdamW on ``loss(variables, key, *batch)``."""
    optimizer = optax.adamw(LEARNING_RATE)

    def step(replica: Any, _: Any, key: jax.Array, batch: Any) -> Any:
        variables, state = replica
        value, gradients = jax.value_and_grad(loss)(variables, key, *batch)
        updates, state = optimizer.update(gradients, state, variables)
        return (optax.apply_updates(variables, updates), state), value

    def read(replica: Any, value: jax.Array, *inputs: Any) -> dict[str, Any]:
        # After one step, Adam's first moment is a multiple of the gradient.
        return {"loss": value, "gradient": optax.tree.get(replica[1], "mu")}

    return Program(
        step,
        draw=lambda: (_draw_variables(shapes), jax.random.key(0), batch),
        init=lambda variables, *_: (variables, optimizer.init(variables)),
        read=read,
    )


def _draw_variables(shapes: Any) -> Any:
    """Random variables of the usual magnitudes, without compiling the model's initializers."""
    random = np.random.default_rng(0)

    def draw(path: Any, leaf: Any) -> np.ndarray:
        name = path[-1].key
        if name in ("scale", "bias"):
            return np.full(leaf.shape, name == "scale", leaf.dtype)
        fan_in = 1 if name == "embedding" else leaf.shape[-2]
        return random.standard_normal(leaf.shape, np.float32) * np.float32(fan_in**-0.5)

    return jax.tree.map_with_path(draw, shapes)


class Gpt(nn.Module):
    """A decoder as users write it, with float32 weights and matmuls in `dtype`."""

    width: int
    layers: int
    vocabulary: int
    dtype: Any
    attend: Callable[..., jax.Array]

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        """Maps tokens ``[batch, length]`` to float32 logits ``[batch, length, vocabulary]``."""
        dense = functools.partial(nn.Dense, use_bias=False, dtype=self.dtype)
        norm = functools.partial(nn.RMSNorm, dtype=self.dtype)
        x = nn.Embed(self.vocabulary, self.width, dtype=self.dtype, name="embed")(tokens)
        for layer in range(self.layers):
            normed = norm()(x)
            heads = [
                dense(self.width, name=f"{name}_{layer}")(normed).reshape(
                    *tokens.shape, -1, _HEAD_SIZE
                )
                for name in ("query", "key", "value")
            ]
            x += dense(self.width, name=f"out_{layer}")(self.attend(*heads).reshape(x.shape))
            hidden = nn.gelu(dense(4 * self.width, name=f"up_{layer}")(norm()(x)))
            x += dense(self.width, name=f"down_{layer}")(hidden)
        return dense(self.vocabulary, name="lm_head")(norm()(x)).astype(jnp.float32)


def gpt(
    device: Any,
    batch: int,
    length: int,
    method: str = "adamw",
    dtype: str = "bfloat16",
    **sizes: Any,
) -> Program:
    """A training step of a GPT, of 168 million weights at the large size."""
    plain = Gpt(**sizes, dtype=jnp.dtype(dtype), attend=_choose_attention(device, dtype))
    tokens = np.random.default_rng(0).integers(0, plain.vocabulary, (batch, length + 1), np.int32)
    example = tokens[:1, :-1]
    shapes = jax.eval_shape(plain.init, jax.random.key(0), example)
    model: Any = plain
    if method == "quantize":
        model = gossamer.quantize(plain)
    elif method == "qwix":
        import qwix  # pyright: ignore[reportMissingImports]

        layers = "(query|key|value|out|up|down)_.*"
        rule = qwix.QtRule(module_path=layers, weight_qtype="int4", act_qtype="int8")
        model = qwix.quantize_model(plain, qwix.QtProvider([rule]))

    def loss(variables: Any, key: jax.Array, tokens: jax.Array) -> jax.Array:
        logits = model.apply(variables, tokens[:, :-1])
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()

    if method != "three transforms":
        return _train(loss, shapes, (tokens,))
    workload = tour_steps.Workload(loss, shapes, (tokens,), plain.apply, (example,))
    return _train_with_three_transforms(device, workload)


def _choose_attention(device: Any, dtype: str) -> Callable[..., jax.Array]:
    """Uses cuDNN's kernel where it runs. Counts leave attention out, since they lack cuDNN."""
    if device not in jax.devices():
        return lambda query, key, value: query + key + value
    has_kernel = device.platform == "gpu" and dtype != "float32"
    implementation = "cudnn" if has_kernel and float(device.compute_capability) >= 8 else "xla"
    return functools.partial(
        jax.nn.dot_product_attention, is_causal=True, implementation=implementation
    )


def _train_with_three_transforms(device: Any, workload: tour_steps.Workload) -> Program:
    """The tour's step with one replica, which does all the arithmetic and sends no message."""
    sparse = gossamer.sparse_adamw(LEARNING_RATE, rate=100, axis_name="site")
    mixed = gossamer.dpsgd(sparse, gossamer.topology.ring(1), axis_name="host")
    optimizer = gossamer.straight_through(mixed, workload.apply, *workload.inputs)
    mesh = jax.sharding.Mesh(np.array([[device]]), tour_steps.AXES)
    update = tour_steps.make_step(mesh, optimizer, workload.loss)

    def as_replica(tree: Any) -> Any:
        return jax.tree.map(lambda x: x[None], tree)

    def read(replicas: Any, _: Any, variables: Any, *inputs: Any) -> dict[str, Any]:
        return {"update": jax.tree.map(np.subtract, jax.device_get(replicas[0]), variables)}

    return Program(
        lambda replicas, _, key, batch: (update(replicas, *as_replica((key, batch))), ()),
        draw=lambda: (_draw_variables(workload.variables), jax.random.key(0), workload.batch),
        init=lambda variables, *_: as_replica((variables, optimizer.init(variables))),
        read=read,
    )


def search(device: Any, batch: int, frames: int, part: str, width: int | None = None) -> Program:
    """The encoder of arXiv:2108.12074, or a search with its predictor and language models.

    The weights are random, and so are the encoded frames that a search gets; see `_pace`.
    """
    speech, key = gossamer.speech, jax.random.key(0)
    config = speech.TransducerConfig.preset("2108.12074")
    text_configs = [speech.LanguageModelConfig.preset(name) for name in ("external", "source")]
    if width is not None:
        config = speech.TransducerConfig(encoder_layers=1, encoder_size=width, predictor_size=width)
        text_configs = [speech.LanguageModelConfig(size=width, embedding_size=width)] * 2
    model = speech.Transducer(config, table.SYMBOLS)
    language_models = [speech.LanguageModel(x, table.SYMBOLS) for x in text_configs]
    language_models = language_models if part == "fusion" else []

    def draw() -> tuple[Any, ...]:
        labels = np.ones((1, 2), np.int32)
        example = np.zeros((1, 4, 240), np.float32), np.zeros((1, 4), np.float32), labels
        shapes = [jax.eval_shape(model.init, key, *example)]
        shapes += [jax.eval_shape(x.init, key, labels) for x in language_models]
        variables, *of_texts = _draw_variables(shapes)
        params = variables["params"]
        params["predictor_projection"]["kernel"] *= 8  # its outputs get a magnitude near 1
        params["output"]["kernel"] *= 8  # one symbol gets most of the probability, as if trained
        size = 240 if part == "encoder" else config.joiner_size
        random = np.random.default_rng(0)
        x = random.standard_normal((batch, frames, size), np.float32)
        if part != "encoder":
            due = np.cumsum(random.random((batch, frames, 1)) < table.LABELS_PER_FRAME, axis=1)
            x = np.concatenate([x, due], axis=2, dtype=np.float32)
        return variables, of_texts, x, np.zeros((batch, frames), np.float32)

    def step(_: Any, variables: Any, of_texts: Any, x: jax.Array, paddings: jax.Array) -> Any:
        network: Any = model.bind(variables)
        if part == "encoder":
            return (), {"encoded": network.encode(x, paddings)[0]}
        options = _pace(network, batch) | {"max_labels": frames}
        if part == "fusion":
            bound: Any = [lm.bind(w) for lm, w in zip(language_models, of_texts, strict=True)]
            weights = {"external_weight": 0.5, "source_weight": 0.3, "length_reward": 0.8}
            options["fusion"] = speech.density_ratio(*bound, **weights)
        decode = speech.greedy_decode if part == "greedy" else speech.beam_search
        return (), decode(x, paddings, **options)

    def read(_: Any, found: Any, *inputs: Any) -> dict[str, Any]:
        if part == "encoder":
            return found
        return {"scores": found.scores, "lengths": np.sum(found.label_paddings == 0, axis=-1)}

    return Program(step, draw, read=read)


def _pace(network: Any, batch: int) -> dict[str, Any]:
    """A search's arguments, with which a random network emits labels at the pace of speech.

    A frame's last entry is the number of labels that are due by then. The predictor counts its
    labels, and the joiner favors the blank unless one is due.
    """

    def predictor_step(tokens: jax.Array, state: Any) -> Any:
        predicted, of_network = network.predict_step(tokens, state[0])
        return jnp.concatenate([predicted, state[1]], axis=1), (of_network, state[1] + 1)

    def joiner(encoded: jax.Array, predicted: jax.Array) -> jax.Array:
        logits = network.join(encoded[:, :-1], predicted[:, :-1])
        push = jnp.where(encoded[:, -1:] > predicted[:, -1:], -_BLANK_PUSH, _BLANK_PUSH)
        return logits + push * (jnp.arange(table.SYMBOLS) == 0)[None]

    state = network.initial_state(batch), jnp.zeros((batch, 1))
    return {"predictor_step": predictor_step, "joiner": joiner, "initial_state": state}


def matmul(device: Any, width: int, hidden: int, layers: int, rows: int, dtype: str) -> Program:
    """Pairs of matmuls that widen and narrow a few rows, each waiting for the one before it."""

    def apply(pairs: list[dict[str, Any]], x: jax.Array) -> dict[str, jax.Array]:
        for pair in pairs:
            x = _apply_pair(pair, x)
        return {"outputs": x}

    def draw() -> tuple[Any, ...]:
        pair = jax.jit(_draw_pair, static_argnums=(0, 1, 2))(width, hidden, dtype)
        x = np.random.default_rng(0).standard_normal((rows, width), np.float32)
        copies = [jax.tree.map(jnp.copy, pair) for _ in range(layers)]
        return copies, x.astype(jnp.float32 if dtype == "float32" else jnp.bfloat16)

    function = gossamer.deployed(apply) if dtype == "int4" else apply
    return Program(lambda _, *inputs: ((), function(*inputs)), draw)


def _apply_pair(pair: dict[str, Any], x: jax.Array) -> jax.Array:
    return x @ pair["up"] @ pair["down"]


def _draw_pair(width: int, hidden: int, dtype: str) -> dict[str, Any]:
    """Two packed matrices, or the values that they stand for in a float dtype."""
    up, down = jax.random.normal(jax.random.key(0), (2, width, hidden))
    # The second is no transpose of the first, so a row keeps its magnitude through many pairs.
    pair = {"up": up / width**0.5, "down": down.reshape(hidden, width) / hidden**0.5}
    pair = {name: x.astype(jnp.bfloat16) for name, x in pair.items()}
    packed = round_all(_apply_pair, pair, pair["down"][:1])
    restore = gossamer.deployed(functools.partial(optax.tree.cast, dtype=dtype))
    return packed if dtype == "int4" else restore(packed)


def transducer_loss(device: Any, plain: bool = False, **sizes: int) -> Program:
    """The loss of an additive joiner and its gradients; the reference holds all logits."""

    def loss(weights: Any, encoded: Any, predicted: Any, labels: Any, paddings: Any) -> jax.Array:
        def join(encoded: jax.Array, predicted: jax.Array) -> jax.Array:
            return jnp.tanh(encoded + predicted) @ weights

        targets = paddings, labels, labels == 0
        if plain:
            logits = join(encoded[:, :, None], predicted[:, None])
            return loss_of_logits(logits, *targets).sum()
        return gossamer.speech.joint_transducer_loss(join, encoded, predicted, *targets).sum()

    def step(_: Any, *inputs: Any) -> Any:
        value, gradients = jax.value_and_grad(loss, (0, 1, 2))(*inputs)
        names = "weights", "encoded", "predicted"
        return (), {"loss": value, **dict(zip(names, gradients, strict=True))}

    paddings = np.zeros((sizes["batch"], sizes["frames"]), np.float32)
    return Program(step, lambda: (*table.draw_joiner_inputs(**sizes), paddings))


def ctc(device: Any, plain: bool = False, **sizes: int) -> Program:
    """The CTC loss and its gradient; the reference is optax's."""
    ctc_loss = optax.ctc_loss if plain else gossamer.speech.ctc_loss

    def loss(logits: jax.Array, labels: jax.Array, paddings: jax.Array) -> jax.Array:
        return ctc_loss(logits, paddings, labels, (labels == 0).astype(paddings.dtype)).sum()

    def step(_: Any, *inputs: Any) -> Any:
        value, gradient = jax.value_and_grad(loss)(*inputs)
        return (), {"loss": value, "logits": gradient}

    paddings = np.zeros((sizes["batch"], sizes["frames"]), np.float32)
    return Program(step, lambda: (*table.draw_ctc_inputs(**sizes), paddings))
