"""Small models, one for each way of using a weight, and what `quantize` makes of them.

Every release since 0.5.0 can run this file. `tools/quantization_table.py` stores their results in
`quantization_table.jsonl`, and `quantization_table_test.py` compares today's code with them.
Add idioms freely, but never change one that has entries in the table.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

import gossamer
from gossamer.core.quantization import CHANNEL, lsq, pact_plus

# Outputs are float32 sums of 32 terms near 1, stored with five decimals. One quantized value that
# moves to the next level changes them by 1e-3 or more.
TOLERANCE = 1e-4
ROWS, WIDTH = 4, 32
SQUARE, TABLE, STACK = (WIDTH, WIDTH), (128, WIDTH), (2, WIDTH, WIDTH)
TOKENS = np.array([3, 17, 8, 30])
POSITIONS = np.arange(WIDTH)
FILTER_BANK = np.maximum(0, 1 - np.abs(POSITIONS[:, None] - POSITIONS) / 3)


@dataclasses.dataclass(frozen=True)
class Idiom:
    """A model ``function(weights, x, *flags)``, and the calls that a program makes to it."""

    function: Callable[..., Any]
    weights: Mapping[str, Any]  # shapes, or functions of a random generator
    calls: Sequence[tuple[Any, ...]] = ((),)  # the flags of each call; `init` gets the first
    library: str = "function"  # or the library whose module holds the weights
    policy: Any = None
    needs_jit: bool = False  # `shard_map` is slow without it


IDIOMS: dict[str, Idiom] = {}


def idiom(weights, **options):
    def register(function):
        IDIOMS[function.__name__] = Idiom(function, weights, **options)
        return function

    return register


def add_variant(function, suffix, **changes):
    name = function.__name__
    IDIOMS[f"{name}_{suffix}"] = dataclasses.replace(IDIOMS[name], **changes)


def on_two_devices(function, in_specs, out_specs):
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:2]), ("model",))
    return jax.shard_map(function, mesh=mesh, in_specs=in_specs, out_specs=out_specs)


@idiom({"kernel": SQUARE, "bias": (WIDTH,), "small": (WIDTH, 4)})
def mlp(w, x):
    return jnp.tanh(x @ w["kernel"] + w["bias"][None]) @ w["small"]


@idiom({"kernel": SQUARE})
def transposed_kernel(w, x):
    return x @ w["kernel"].T


@idiom({"kernel": (WIDTH, 2, 16), "output": (2, 16, WIDTH)})
def attention_heads(w, x):
    heads = jnp.einsum("ti,ihd->thd", x, w["kernel"])
    return jnp.einsum("thd,hdo->to", jnp.tanh(heads), w["output"])


@idiom({"kernel": (WIDTH, 2 * WIDTH)})
def split_kernel(w, x):
    value, gate = jnp.split(w["kernel"], 2, axis=1)
    return (x @ value) * (x @ gate)


@idiom({"kernel": (2, WIDTH, WIDTH), "grouped": (2, WIDTH // 2, WIDTH)})
def convolutions(w, x):
    options = {"window_strides": [1], "padding": "SAME", "dimension_numbers": ("NWC", "WIO", "NWC")}
    hidden = lax.conv_general_dilated(x[None], w["kernel"], **options)
    return lax.conv_general_dilated(hidden, w["grouped"], feature_group_count=2, **options)


@idiom({"table": TABLE, "short_table": SQUARE})
def embeddings(w, x):
    return x + w["table"][TOKENS] + w["short_table"][TOKENS]


@idiom({"table": TABLE})
def tied_embedding(w, x):
    return (x + w["table"][TOKENS]) @ w["table"].T


@idiom({"layers": STACK})
def scanned_layers(w, x):
    return lax.scan(lambda x, kernel: (jnp.tanh(x @ kernel), None), x, w["layers"])[0]


@idiom({"experts": STACK})
def routed_experts(w, x):
    chosen = (x[:, 0] > 0).astype(int)
    return jnp.einsum("ti,tio->to", x, w["experts"][chosen])


@idiom({"kernel": SQUARE})
def rematerialized_branch(w, x):
    layer = jax.checkpoint(jnp.matmul)
    return lax.cond((x**2).sum() > 0, layer, lambda x, _: x, x, w["kernel"])


@idiom({"kernel": SQUARE, "normalized": SQUARE})
def weight_normalization(w, x):
    return x @ w["kernel"] @ (w["normalized"] / jnp.linalg.norm(w["normalized"]))


@idiom({"kernel": SQUARE, "down": (WIDTH, 2), "up": (2, WIDTH)})
def lora(w, x):
    return x @ lax.stop_gradient(w["kernel"]) + x @ w["down"] @ w["up"]


@idiom({"kernel": SQUARE, "tied": SQUARE})
def tied_autoencoder(w, x):
    return jnp.tanh(x @ w["kernel"] @ w["tied"]) @ w["tied"].T


@idiom({"kernel": SQUARE})
def matmul_in_custom_jvp(w, x):
    matmul = jax.custom_jvp(lambda x, kernel: x @ kernel)
    matmul.defjvp(functools.partial(jax.jvp, jnp.matmul))
    return matmul(x, w["kernel"])


@idiom({"kernel": SQUARE, "positions": TABLE})
def learned_positions(w, x):
    return (x + w["positions"][:ROWS]) @ w["kernel"]


@idiom({"kernel": SQUARE, "table": TABLE})
def frozen_embedding(w, x):
    return (x + lax.stop_gradient(w["table"])[TOKENS]) @ w["kernel"]


@idiom({"kernel": SQUARE, "table": TABLE})
def compared_table(w, x):
    return (x @ w["kernel"]) * (w["table"][TOKENS] > 0)


def draw_sines(generator):
    frequencies, phases = generator.uniform(0.1, 1, (2, 1, WIDTH))
    return np.sin(np.arange(TABLE[0])[:, None] * frequencies + phases)


@idiom({"kernel": SQUARE, "sines": draw_sines})
def sinusoidal_positions(w, x):
    return (x + w["sines"][TOKENS]) @ w["kernel"]


@idiom({"kernel": SQUARE, "gate": SQUARE})
def concatenated_gates(w, x):
    return jnp.tanh(x @ w["kernel"]) @ jnp.concatenate([w["kernel"], w["gate"]], axis=1)


@idiom({"kernel": SQUARE, "added": SQUARE})
def concatenated_but_not_multiplied(w, x):
    return x @ w["kernel"] + jnp.concatenate([w["added"], w["added"]]).mean(0, keepdims=True)


@idiom({"kernel": SQUARE, "carried": SQUARE})
def carried_by_a_loop(w, x):
    @jax.checkpoint  # without which JAX makes the kernel a constant of the loop
    def step(_, carry):
        x, kernel = carry
        return jnp.tanh(x @ kernel), kernel

    return lax.fori_loop(0, 2, step, (x @ w["kernel"], w["carried"]))[0]


@idiom({"kernel": SQUARE, "returned": SQUARE})
def returned_by_a_checkpoint(w, x):
    x, returned = jax.checkpoint(lambda x, weight: (jnp.tanh(x), weight))(x, w["returned"])
    return x @ w["kernel"] @ returned


@idiom({"kernel": SQUARE, "sharded": SQUARE}, needs_jit=True)
def tensor_parallel(w, x):
    columns = jax.P(None, "model")
    return on_two_devices(jnp.matmul, (jax.P(), columns), columns)(x @ w["kernel"], w["sharded"])


@idiom({"kernel": SQUARE, "gathered": SQUARE}, needs_jit=True)
def gathered_weight(w, x):
    def layer(x, shard):
        return x @ lax.all_gather(shard, "model", tiled=True)

    return on_two_devices(layer, jax.P("model"), jax.P("model"))(x @ w["kernel"], w["gathered"])


@idiom({"kernel": SQUARE, "inner": SQUARE})
def matmul_in_custom_vmap(w, x):
    return jax.custom_batching.sequential_vmap(lambda x, y: x @ y)(x @ w["kernel"], w["inner"])


@idiom({"kernel": SQUARE, "bank": lambda generator: FILTER_BANK * generator.uniform(size=SQUARE)})
def frozen_filter_bank(w, x):
    return x @ lax.stop_gradient(w["bank"]) @ w["kernel"]


@idiom({"kernel": SQUARE})
def clipped_gradient(w, x):
    clip = jax.custom_vjp(lambda weight: weight)
    clip.defvjp(lambda weight: (weight, None), lambda _, gradient: (jnp.clip(gradient, -1, 1),))
    return x @ clip(w["kernel"])


TWO_CALLS = (False,), (True,)


@idiom({"kernel": SQUARE}, calls=TWO_CALLS)
def tied_decoder(w, x, decodes):
    return x @ (w["kernel"].T if decodes else w["kernel"])


@idiom({"kernel": SQUARE, "head": SQUARE}, calls=TWO_CALLS)
def optional_head(w, x, with_head):
    hidden = x @ w["kernel"]
    return hidden @ w["head"] if with_head else hidden


@idiom({"kernel": SQUARE, "table": SQUARE}, calls=(*TWO_CALLS, (False,)))
def table_multiplied_later(w, x, is_multiplied):
    hidden = x @ w["kernel"]
    return hidden @ w["table"].T if is_multiplied else hidden + w["table"][TOKENS]


@idiom({"layers": STACK}, calls=TWO_CALLS, library="linen")
def matrices_joined_later(w, x, are_joined):
    if are_joined:
        return jnp.concatenate([x, jnp.tanh(x)], axis=1) @ w["layers"].reshape(-1, WIDTH)
    return x @ w["layers"][0] + jnp.tanh(x) @ w["layers"][1]


@idiom({"kernel": SQUARE}, calls=TWO_CALLS, library="linen", needs_jit=True)
def outputs_sharded_later(w, x, is_sharded):
    columns = jax.P(None, "model")
    matmul = on_two_devices(jnp.matmul, (jax.P(), columns), columns) if is_sharded else jnp.matmul
    return matmul(x, w["kernel"])


@idiom({"kernel": SQUARE, "hidden": SQUARE})
def behind_a_barrier(w, x):
    return x @ w["kernel"] @ lax.optimization_barrier(w["hidden"])


@idiom({"kernel": SQUARE, "experts": STACK})
def taken_experts(w, x):
    experts = jnp.take(w["experts"], TOKENS % 2, axis=0, fill_value=0)
    return jnp.einsum("td,tdf->tf", x @ w["kernel"], experts)


@idiom({"table": (128, 128)})
def table_of_columns(w, x):
    return x + w["table"][:, TOKENS].T[:, :WIDTH]


LEARNED_CLIPS = gossamer.Policy(((".*kernel", lsq(4, CHANNEL)),), ((".*", pact_plus(4)),))
add_variant(mlp, "w2a8", policy=gossamer.low_bits(2, 8))
add_variant(mlp, "learned_clips", policy=LEARNED_CLIPS)
add_variant(clipped_gradient, "w4a32", policy=gossamer.low_bits(4, 32))
add_variant(clipped_gradient, "equinox", library="equinox")
add_variant(concatenated_gates, "nnx", library="nnx")
add_variant(tied_decoder, "linen", library="linen")
add_variant(optional_head, "linen", library="linen")


class EquinoxModel(eqx.Module):
    weights: dict[str, jax.Array]
    function: Callable[..., Any] = eqx.field(static=True)

    def __call__(self, x, *flags):
        return self.function(self.weights, x, *flags)


def make_linen_model(weights, function):
    class Model(nn.Module):
        @nn.compact
        def __call__(self, x, *flags):
            params = {name: self.param(name, lambda _, w=w: w) for name, w in weights.items()}
            return function(params, x, *flags)

    return Model()


def make_nnx_model(weights, function):
    from flax import nnx

    class Model(nnx.Module):
        def __init__(self):
            for name, weight in weights.items():
                setattr(self, name, nnx.Param(weight))

        def __call__(self, x, *flags):
            return function({name: getattr(self, name)[...] for name in weights}, x, *flags)

    return Model()


def draw_arrays(name, seed):
    """Returns the weights and the batch of an idiom."""
    generator = np.random.RandomState(seed)  # NumPy guarantees this stream across its versions
    weights = {
        key: spec(generator) if callable(spec) else generator.normal(0, WIDTH**-0.5, spec)
        for key, spec in IDIOMS[name].weights.items()
    }
    batch = generator.normal(size=(ROWS, WIDTH))
    return jax.tree.map(lambda x: jnp.asarray(np.float32(x)), (weights, batch))


def run(name, weights, x, *, jit=False, **options):
    """Quantizes an idiom with `options`, makes its calls and packs it; returns its table entry."""
    idiom = IDIOMS[name]
    first_flags = idiom.calls[0]
    policy = idiom.policy or gossamer.low_bits(4, 4)  # the default up to release 0.10.0
    quantize = functools.partial(gossamer.quantize, policy=policy, **options)

    def call_all(apply, state):
        if jit or idiom.needs_jit:
            apply = jax.jit(apply, static_argnums=range(2, 2 + len(first_flags)))
        return [apply(state, x, *flags) for flags in idiom.calls]

    if idiom.library == "function":
        network = quantize(idiom.function)
        clips = network.init(weights, x, *first_flags)
        outputs = call_all(lambda w, *inputs: network.apply(w, clips, *inputs), weights)
        if gossamer.__version__.startswith("0.5."):
            # Its `pack_model` accepts no function. A second call uses all weights.
            packed = network.deploy(weights, clips, x, *idiom.calls[:2][-1])
        else:
            packed = gossamer.pack_model(network, weights, clips).params
    elif idiom.library == "linen":
        model = quantize(make_linen_model(weights, idiom.function))
        variables = model.init(jax.random.key(0), x, *first_flags)
        outputs = call_all(lambda *arguments: model.apply(*arguments), variables)
        packed = gossamer.pack_model(model, variables).params["params"]
    else:
        make = EquinoxModel if idiom.library == "equinox" else make_nnx_model
        module = quantize(make(weights, idiom.function)).init(x, *first_flags)
        outputs = call_all(lambda module, *inputs: module(*inputs), module)
        packed = gossamer.pack_model(module).params
    return {
        "weights": {path.split("/")[-1]: describe(packed[path]) for path in sorted(packed)},
        "outputs": [summarize(output) for output in outputs],
    }


def describe(weight):
    """Returns a packed weight's bits and the role of each axis, as in "4 bits, in=32 out=64"."""
    if not hasattr(weight, "codes"):
        return "float"
    axes_by_role = zip(("stack", "in", "out"), weight.layout.axes, strict=True)
    roles = {axis: role for role, axes in axes_by_role for axis in axes}
    sizes = " ".join(f"{roles[axis]}={size}" for axis, size in enumerate(weight.layout.shape))
    return f"{weight.codes.bits} bits, {sizes}"


def summarize(output):
    """Returns four random projections of an output, each of which depends on all its elements."""
    directions = np.random.RandomState(0).normal(0, output.size**-0.5, (4, output.size))
    return (directions @ np.asarray(output, np.float64).ravel()).round(5).tolist()


def are_equal(first, second):
    """Compares two entries of one idiom."""
    error = np.abs(np.subtract(first["outputs"], second["outputs"])).max()
    return first["weights"] == second["weights"] and error < TOLERANCE
