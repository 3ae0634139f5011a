"""Ways in which programs use weights, and models of three libraries that are made of them.

An idiom is a function of its arrays, of activations ``[ROWS, WIDTH]`` and of a `Memory`. It
passes the inputs of each weight through ``w["round"]``, which does nothing but in an oracle.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import scipy.linalg
from flax import nnx

from gossamer.core.quantization._tracing.rotation import draw_signs

ROWS, WIDTH = 4, 32
TOKENS = np.array([3, 0, 39, 17])
SHAPES = {
    "kernel": (WIDTH, WIDTH),  # [in, out], as are the next two
    "gate": (WIDTH, WIDTH),
    "stack": (2, WIDTH, WIDTH),
    "weight": (WIDTH, WIDTH),  # [out, in], as are the next two
    "table": (128, WIDTH),
    "alphabet": (40, WIDTH),
    "positions": (128, WIDTH),  # not to be rounded, nor are the next two
    "mask": (128, WIDTH),
    "bias": (1, WIDTH),
}
INPUTS_FIRST, INPUTS_LAST = ("kernel", "gate", "stack"), ("weight", "table", "alphabet")


@dataclasses.dataclass
class Memory:
    """What a model changes in place. It is no pytree."""

    cache: dict[str, Any]
    penalties: list[Any]
    last: Any = None


class Idiom(NamedTuple):
    arrays: tuple[str, ...]
    function: Callable[[dict[str, Any], Any, Any], Any]


def round_vectors(x, bits):
    """Rounds ``[..., 32]``, each vector as one group, in the rotated basis; 32 bits leave it."""
    if bits == 32:
        return x
    basis = jnp.float32(scipy.linalg.hadamard(WIDTH) * draw_signs(WIDTH) / np.sqrt(WIDTH))
    rotated = x @ basis.T
    extreme = jnp.take_along_axis(rotated, jnp.abs(rotated).argmax(-1, keepdims=True), -1)
    lowest = -127 if bits == 8 else -(2 ** (bits - 1))
    codes = jnp.clip(jnp.round(rotated * lowest / extreme), lowest, 2 ** (bits - 1) - 1)
    return (codes * extreme / lowest) @ basis


def run_idiom(idiom, input_bits, arrays, x, memory):
    rounding = functools.partial(round_vectors, bits=input_bits)
    return IDIOMS[idiom].function({**arrays, "round": rounding}, x, memory)


def dense(w, x, memory):
    return nn.relu(w["round"](x) @ w["kernel"] + w["bias"])


def by_row(w, x, memory):
    return jax.vmap(lambda row: w["weight"] @ row)(w["round"](x))


def write_cache(w, x, memory):
    cache = memory.cache
    cache["values"] = cache["values"].at[cache["length"]].set((w["round"](x) @ w["kernel"])[0])
    cache["length"] += 1
    return x + cache["values"]


def leave_notes(w, x, memory):
    memory.last = w["round"](x) @ w["kernel"], len(memory.penalties)
    memory.penalties.append(jnp.mean(w["kernel"] ** 2))
    return memory.last[0]


def generate(w, x, memory):
    for _ in range(1 + int(x[0].argmax()) % 2):
        x = jnp.tanh(w["round"](x) @ w["kernel"])
        memory.penalties.append(int(x[0].argmax()))
    return x


def gate(w, x, memory):
    both = jnp.concatenate([w["kernel"], w["gate"]], -1)
    first, second = jnp.split(w["round"](x) @ both, 2, -1)
    return first * nn.sigmoid(second)


def shard_experts(w, x, memory):
    mesh = jax.make_mesh((2,), ("experts",), (jax.sharding.AxisType.Auto,))
    spec = jax.P("experts")
    multiply = jax.shard_map(jnp.matmul, mesh=mesh, in_specs=spec, out_specs=spec)
    # With jax 0.10.2 the float model itself is miscompiled if the sharding spreads to the cache.
    whole = jax.NamedSharding(mesh, jax.P())
    rows = jax.lax.with_sharding_constraint(w["round"](x), whole).reshape(2, -1, WIDTH)
    return jax.lax.with_sharding_constraint(multiply(rows, w["stack"]), whole).reshape(x.shape)


def tie(w, x, memory):
    return (w["round"](x + w["alphabet"][TOKENS]) @ w["alphabet"].T)[:, :WIDTH]


def branch(w, x, memory):
    rows = w["round"](x)
    return jax.lax.cond(x.sum() > 0, lambda: rows @ w["kernel"], lambda: -(rows @ w["gate"]))


def scan(w, x, memory):
    return jax.lax.scan(lambda x, layer: (nn.relu(w["round"](x) @ layer), None), x, w["stack"])[0]


PURE = {
    "dense": Idiom(("kernel", "bias"), dense),
    "by row": Idiom(("weight",), by_row),
    "lookup": Idiom(("table",), lambda w, x, _: x + jnp.take(w["table"], TOKENS, axis=0)),
    "positions": Idiom(("positions",), lambda w, x, _: x + w["positions"][:ROWS]),
    "mask": Idiom(("mask",), lambda w, x, _: jnp.where(w["mask"][TOKENS] > 0, x, 0)),
    "tied": Idiom(("alphabet",), tie),
    "gates": Idiom(("kernel", "gate"), gate),
    "branch": Idiom(("kernel", "gate"), branch),
    "scan": Idiom(("stack",), scan),
    "experts": Idiom(("stack",), shard_experts),
}
WITH_EFFECTS = {"cache": Idiom(("kernel",), write_cache), "notes": Idiom(("kernel",), leave_notes)}
EAGER = {"generate": Idiom(("kernel",), generate)}
IDIOMS = PURE | WITH_EFFECTS | EAGER
TRANSFORMS = "", "remat", "jit", "scan"  # of a library, around a layer with a pure idiom


def call_pure(layer, x):
    return layer(x, None)


class LinenLayer(nn.Module):
    idiom: str
    input_bits: int

    @nn.compact
    def __call__(self, x, memory):
        names = IDIOMS[self.idiom].arrays
        arrays = {name: self.param(name, nn.initializers.ones, SHAPES[name]) for name in names}
        return run_idiom(self.idiom, self.input_bits, arrays, x, memory)


class LinenModel(nn.Module):
    steps: tuple[tuple[str, str], ...]  # idioms with their transforms
    input_bits: int = 32

    @nn.compact
    def __call__(self, x, memory):
        for idiom, transform in self.steps:
            layer = LinenLayer(idiom, self.input_bits)
            if transform == "scan":
                options = {"variable_broadcast": "params", "split_rngs": {"params": False}}
                x, _ = nn.scan(lambda m, x: (m(x, None), None), length=2, **options)(layer, x)
            else:
                x = getattr(nn, transform)(call_pure)(layer, x) if transform else layer(x, memory)
        self.variable("statistics", "total", jnp.zeros, ()).value += x.mean()
        return x


class NnxLayer(nnx.Module):
    def __init__(self, idiom, input_bits):
        self.idiom, self.input_bits, self.total = idiom, input_bits, nnx.BatchStat(jnp.zeros(()))
        for name in IDIOMS[idiom].arrays:
            setattr(self, name, nnx.Param(jnp.ones(SHAPES[name])))

    def __call__(self, x, memory):
        self.total[...] += x.mean()
        arrays = {name: getattr(self, name)[...] for name in IDIOMS[self.idiom].arrays}
        return run_idiom(self.idiom, self.input_bits, arrays, x, memory)


class NnxModel(nnx.Module):
    def __init__(self, steps, input_bits=32):
        self.steps, self.calls = steps, 0
        self.layers = nnx.List([NnxLayer(idiom, input_bits) for idiom, _ in steps])

    def __call__(self, x, memory):
        self.calls += 1
        for layer, (_, transform) in zip(self.layers, self.steps, strict=True):
            if transform == "scan":
                options = {"in_axes": (nnx.Carry,), "out_axes": nnx.Carry, "length": 2}
                _, x = nnx.scan(lambda pair: (pair[0], call_pure(*pair)), **options)((layer, x))
            else:
                x = getattr(nnx, transform)(call_pure)(layer, x) if transform else layer(x, memory)
        return x


class EquinoxLayer(eqx.Module):
    idiom: str = eqx.field(static=True)
    input_bits: int = eqx.field(static=True)
    arrays: dict[str, jax.Array]

    def __call__(self, x, memory):
        return run_idiom(self.idiom, self.input_bits, self.arrays, x, memory)


class EquinoxModel(eqx.Module):
    steps: tuple[tuple[str, str], ...] = eqx.field(static=True)
    layers: list[EquinoxLayer]

    def __init__(self, steps, input_bits=32):
        self.steps = steps
        self.layers = [
            EquinoxLayer(
                idiom, input_bits, {name: jnp.ones(SHAPES[name]) for name in IDIOMS[idiom].arrays}
            )
            for idiom, _ in steps
        ]

    def __call__(self, x, memory):
        transforms = {"remat": eqx.filter_checkpoint, "jit": eqx.filter_jit}
        for layer, (_, transform) in zip(self.layers, self.steps, strict=True):
            if transform == "scan":
                _, x = jax.lax.fori_loop(0, 2, lambda _, s: (s[0], call_pure(*s)), (layer, x))
            else:
                x = transforms[transform](call_pure)(layer, x) if transform else layer(x, memory)
        return x
