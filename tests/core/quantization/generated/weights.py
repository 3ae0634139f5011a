"""Draws a layer's weights, and the way in which its parameters store each of them.

To add a way of storing, write a function like `transposed` and list it in `STORAGES`. It takes a
weight and one of its axes. It returns the arrays to store, and a function that makes the weight of
them again with `xp`, which is `numpy` or `jax.numpy`.
"""

import dataclasses
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name

# Every seventh output is this much smaller. It drowns if it shares a scale with its neighbors.
QUIET, QUIET_SPACING = 1 / 64, 7


def plain(weight, axis):
    return [weight], lambda xp, stored: stored


def transposed(weight, axis):
    return [np.moveaxis(weight, axis, -1).T], lambda xp, stored: xp.moveaxis(stored.T, -1, axis)


def flattened(weight, axis):
    cut = max(axis, 1)
    matrix = weight.reshape(math.prod(weight.shape[:cut]), -1)
    return [matrix], lambda xp, stored: stored.reshape(weight.shape)


def fused(weight, axis):
    both = np.concatenate([-weight, weight], axis)
    return [both], lambda xp, stored: xp.split(stored, 2, axis)[1]


def interleaved(weight, axis):
    every_other = (*[slice(None)] * axis, slice(1, None, 2))
    both = -np.repeat(weight, 2, axis)
    both[every_other] = weight
    return [both], lambda xp, stored: stored[every_other]


def indexed(weight, axis):
    second = (*[slice(None)] * axis, 1)
    return [np.stack([-weight, weight], axis)], lambda xp, stored: stored[second]


def flipped(weight, axis):
    return [np.flip(weight, axis)], lambda xp, stored: xp.flip(stored, axis)


def concatenated(weight, axis):
    if weight.shape[axis] < 2:
        return plain(weight, axis)
    return np.array_split(weight, 2, axis), lambda xp, *parts: xp.concatenate(parts, axis)


STORAGES = [*5 * [plain], *2 * [transposed]]
STORAGES += [flattened, fused, interleaved, indexed, flipped, concatenated]


@jax.custom_vjp
def halve_gradient(x):
    return x


halve_gradient.defvjp(lambda x: (x, None), lambda _, cotangent: (cotangent / 2,))

# What a weight may pass on its way to a matmul. None of them changes its values.
DETOURS = {
    "none": lambda weight: weight,
    "stop_gradient": jax.lax.stop_gradient,
    "barrier": jax.lax.optimization_barrier,
    "custom_vjp": halve_gradient,
    "name": lambda weight: checkpoint_name(weight, "weight"),
    "jit": jax.jit(lambda weight: weight),
}


@dataclasses.dataclass
class Weight:
    """A weight of a layer. Calling it with the layer's parameters gives its array."""

    names: list[str]  # of the parameters that store it
    restore: Callable
    inputs: tuple[int, ...]  # the axes that its matmul contracts, or along which an embedding lies
    storage: Callable = plain
    detour: str = "none"
    may_stay_float: bool = False  # by the guide's section "What stays in float"
    is_convolved: bool = False
    is_column_table: bool = False  # it is only looked up, and has an embedding in each column
    adapter: tuple[str, str, float] | None = None  # the names of A and B, and the scale
    must_be_merged: bool = False  # its adapter has a form that the guide gives
    may_keep_adapter: bool = False  # its policy and options merge none
    is_summed: bool = False  # the layer computes W + A B
    has_dropout: bool = False  # its adapter does, in the traced call
    units: np.ndarray | float = 1.0  # [inputs, 1], the typical size of each input
    has_structural_zeros: bool = False
    router: str | None = None  # the name of the matrix that chooses among its experts
    is_split_by_inputs: bool = False  # its layer also takes a shard of it, on the axis "model"

    def __call__(self, params):
        return DETOURS[self.detour](self.restore(jnp, *(params[name] for name in self.names)))

    def as_matrix(self, params):
        """Returns the weight in NumPy as [inputs, outputs], with its adapter added."""
        weight = self.restore(np, *(params[name] for name in self.names))
        weight = np.moveaxis(weight, self.inputs, range(len(self.inputs)))
        matrix = weight.reshape(math.prod(weight.shape[: len(self.inputs)]), -1)
        return matrix + self.find_update(params)

    def find_update(self, params):
        """Returns what the adapter adds to the weight."""
        if self.adapter is None:
            return 0
        down, up, scale = self.adapter
        return scale * params[down] @ params[up]


class Draw:
    """Makes the random choices for one layer, and collects its parameters and weights."""

    def __init__(self, generator, choices, prefix="", width=0, rotates=False):
        self.generator, self.choices, self.prefix, self.width = generator, choices, prefix, width
        self.rotates = rotates  # the policy is `low_bits`
        self.params, self.weights = {}, []

    def choice(self, what, options):
        """Picks an option, and records that for the description of the model."""
        options = list(options)
        option = options[self.generator.integers(len(options))]
        self.choices.append(f"{what}={getattr(option, '__name__', option)}")
        return option

    def add(self, kind, array):
        """Adds a parameter, and returns its name."""
        name = f"{self.prefix}{kind}{len(self.params)}"
        self.params[name] = np.array(array, np.float32)
        return name

    def vector(self, length):
        """Adds a bias or a gain; returns a function that reads it, for arrays of three axes."""
        name = self.add("vector", self.generator.normal(0.7, 0.3, length))
        return lambda params: params[name][None, None]

    def weight(self, shape, inputs, *, is_plain=False, may_stay_float=False, factors=1.0):
        """Adds a `Weight`, of which the layer contracts the axes `inputs`; `factors` scale it."""
        per_output = [1 if axis in inputs else size for axis, size in enumerate(shape)]
        gains = np.ones(per_output)
        gains.ravel()[1::QUIET_SPACING] = QUIET
        fan_in = math.prod(shape[axis] for axis in inputs)
        values = factors * gains * self.generator.normal(0, fan_in**-0.5, shape)

        storage = plain if is_plain else self.choice("stored", STORAGES)
        axis = 0 if storage is plain else self.choice("axis", range(len(shape)))
        detour = "none" if is_plain else self.choice("detour", [*14 * ["none"], *DETOURS])
        arrays, restore = storage(values, axis)
        names = [self.add("weight", array) for array in arrays]
        self.weights.append(Weight(names, restore, tuple(inputs), storage, detour, may_stay_float))
        return self.weights[-1]
