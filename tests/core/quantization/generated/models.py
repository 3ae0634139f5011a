"""Models of one or two random layers, each under a random JAX transformation, and their policies.

To add a transformation, put it into `AROUND_ONE` or `AROUND_STACK`; a policy, into `POLICIES`.
"""

import dataclasses
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

import gossamer
from gossamer.core.quantization import CHANNEL, groups, lsq, max_abs, pact_plus, sawb

from .layers import LAYERS, VOCABULARY, embedding, recurrent, reused
from .weights import Draw, Weight


def with_custom_gradient(layer, params, x, ids):
    def backward(arguments, cotangent):
        params, x, ids = arguments
        pull_back = jax.vjp(lambda params, x: layer(params, x, ids), params, x)[1]
        return *pull_back(cotangent / 2), None

    custom = jax.custom_vjp(layer)
    custom.defvjp(lambda *arguments: (layer(*arguments), arguments), backward)
    return custom(params, x, ids)


def on_two_devices(layer, params, x, ids):
    mesh, rows = jax.sharding.Mesh(jax.devices()[:2], ("data",)), jax.P("data")
    specs = {"in_specs": (jax.P(), rows, rows), "out_specs": rows}
    return jax.shard_map(layer, mesh=mesh, **specs)(params, x, ids)


def scan_layers(layer, stack, x, ids, **options):
    return lax.scan(lambda x, params: (layer(params, x, ids), None), x, stack, **options)[0]


def take_layer(stack, index):
    return {name: array[index] for name, array in stack.items()}


# Each takes a layer and its arguments.
AROUND_ONE = {
    "nothing": lambda layer, *arguments: layer(*arguments),
    "jit": lambda layer, *arguments: jax.jit(layer)(*arguments),
    "checkpoint": lambda layer, *arguments: jax.checkpoint(layer)(*arguments),
    "cond": lambda layer, params, x, ids: lax.cond(
        ids.min() >= 0, layer, lambda params, x, ids: x, params, x, ids
    ),
    "twice": lambda layer, params, x, ids: layer(params, layer(params, x, ids), ids),
    "map": lambda layer, params, x, ids: lax.map(
        lambda example: layer(params, *example), (x[:, None], ids[:, None])
    )[:, 0],
    "custom_vjp": with_custom_gradient,
    "shard_map": on_two_devices,
}
# The same for parameters that have a leading axis of two layers.
AROUND_STACK = {
    "scan": scan_layers,
    "reverse_scan": lambda *arguments: scan_layers(*arguments, reverse=True),
    "scan_of_checkpoints": lambda layer, *arguments: scan_layers(jax.checkpoint(layer), *arguments),
    "fori_loop": lambda layer, stack, x, ids: lax.fori_loop(
        0, 2, lambda index, x: layer(take_layer(stack, index), x, ids), x
    ),
    "unrolled": lambda layer, stack, x, ids: layer(
        take_layer(stack, 1), layer(take_layer(stack, 0), x, ids), ids
    ),
    "ensemble": lambda layer, stack, x, ids: jax.vmap(layer, (0, None, None))(stack, x, ids).sum(0),
}


@dataclasses.dataclass(frozen=True)
class Scheme:
    """A policy, and what the guides say of it."""

    policy: gossamer.Policy
    weight_bits: int = 4
    activation_bits: int = 32
    group_size: int = 1  # matrices whose inputs are no multiple of it stay in float
    convolves: bool = True  # else convolutions stay in float
    clips_weights: bool = False  # the gradients of large weights are then zero
    clips_inputs: bool = False  # at a percentile, with one scale for all examples
    has_own_rules: bool = False  # it names its weights, and an error tells of any that stay float
    rotates: bool = False  # it is `low_bits`; other policies without own rules are for runtimes


def low_bits(weight_bits, activation_bits):
    policy = gossamer.low_bits(weight_bits, activation_bits)
    return Scheme(policy, weight_bits, activation_bits, rotates=True)


def own_rules(of_weights, of_inputs=None, **options):
    policy = gossamer.Policy(((".*weight.*", of_weights),), ((".*", of_inputs),))
    bits = of_weights.bits, of_inputs.bits if of_inputs else 32
    return Scheme(policy, *bits, has_own_rules=True, **options)


POLICIES = {
    **{f"w{w}a{a}": low_bits(w, a) for w, a in [(4, 32), (4, 8), (4, 4), (8, 8), (3, 8), (2, 32)]},
    "q4_0": Scheme(gossamer.q4_0(), convolves=False),
    "int4": Scheme(gossamer.int4(), group_size=128, convolves=False),
    "mxfp4": Scheme(gossamer.mxfp4(), group_size=32, convolves=False),
    "nvfp4": Scheme(gossamer.nvfp4(), group_size=16, convolves=False),
    "max_abs": own_rules(max_abs(4, groups(32)), max_abs(8, CHANNEL)),
    "sawb": own_rules(sawb(4, CHANNEL), clips_weights=True),
    "learned": own_rules(lsq(4, CHANNEL), pact_plus(8), clips_weights=True, clips_inputs=True),
}


@dataclasses.dataclass
class Layer:
    """A layer under its transformation."""

    function: Callable
    around: str
    names: list[str]  # of its parameters
    weights: list[Weight]

    def __call__(self, params, x, ids):
        transform = (AROUND_ONE | AROUND_STACK)[self.around]
        return transform(self.function, {name: params[name] for name in self.names}, x, ids)

    def unstack(self, params):
        """Lists the parameters of each copy of the layer; NumPy arrays stay views."""
        own = {name: params[name] for name in self.names}
        return [take_layer(own, n) for n in range(2)] if self.around in AROUND_STACK else [own]


@dataclasses.dataclass
class Model:
    """A function of parameters and inputs, with an example of each."""

    layers: list[Layer]
    dtype: type  # in which it computes
    params: dict[str, np.ndarray]
    x: np.ndarray
    ids: np.ndarray

    def __call__(self, params, x, ids):
        params, x = jax.tree.map(lambda array: jnp.asarray(array, self.dtype), (params, x))
        for layer in self.layers:
            x = layer(params, x, ids)
        return x.astype(jnp.float32)

    @property
    def weights(self):
        return [weight for layer in self.layers for weight in layer.weights]


def draw_model(draw, scheme):
    """Draws a model whose width suits the groups of a scheme, at least most of the time."""
    width = draw.choice("width", [128] if scheme.group_size == 128 else [64, 64, 64, 64, 48, 128])
    shape = draw.choice("tokens", [(2, 4), (2, 4), (2, 1), (4, 5)])
    dtype = draw.choice("dtype", [*7 * [jnp.float32], jnp.bfloat16])
    layers, params = [], {}
    for number in range(draw.choice("layers", [1, 1, 1, 1, 2])):
        own = Draw(draw.generator, draw.choices, f"layer{number}_", width, scheme.rotates)
        kind = own.choice("layer", LAYERS)
        first_choice = len(draw.choices)
        function = kind(own)
        around = own.choice("around", [*8 * ["nothing"], *AROUND_ONE, *AROUND_STACK])
        if around == "ensemble" and "routing=ragged" in draw.choices[first_choice:]:
            around = "unrolled"  # JAX cannot vmap `ragged_dot` over its weights alone.
            draw.choices.append("unrolled instead")
        if around == "ensemble":  # whose shared inputs make the layers' axis one of outputs
            for weight in own.weights:
                weight.may_stay_float |= kind in (reused, recurrent, embedding)
                weight.must_be_merged, weight.router = False, None
        for name, array in own.params.items():
            params[name] = np.stack([array, -0.8 * array]) if around in AROUND_STACK else array
        layers.append(Layer(function, around, [*own.params], own.weights))
    x = draw.generator.normal(size=(*shape, width)).astype(np.float32)
    return Model(
        layers, dtype, params, x, draw.generator.integers(VOCABULARY, size=shape, dtype="i4")
    )
