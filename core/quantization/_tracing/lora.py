"""LoRA adapters that are merged into their base weights before quantization.

A deployed model multiplies Q(W + s A B), so training must do that too. The straight-through
gradients of A and B are those of the float adapter. So the adapter's own branch stays in the
program for its gradients, with the value zero, and a frozen W needs no gradient.

An adapter with dropout keeps its branch, and its base weight becomes Q(W + s A B) - s A B. That
gives x Q(W + s A B) + s (dropout(x) - x) A B, which without dropout is the deployed matmul.

Q quantizes a weight. W is the base weight, the factors A and B are called `down` and `up`, and the
"branch" is the model's computation of s (x A) B.

A model is served when it is deployed for inference, where dropout is off.

References:
    E. Hu et al., "LoRA: Low-Rank Adaptation of Large Language Models", 2021, arXiv:2106.09685.
"""

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import auto_axes

from ...jax_tools.jaxprs import WEIGHT_BASIS, bind
from ..tensor import Quantized
from . import sharding
from .layouts import Layout
from .stored import MergedAdapter, Stored, dequantize_all

_MAX_RANK_SHARE = 0.5  # of a matrix's shorter side; beyond it, two factors would save nothing
# Dropout in bfloat16 divides by a probability that is rounded to 8 bits, and so scales by 1 + 2^-8.
_SCALE_TOLERANCE = 2**-7


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Update:
    """The term s A B of a weight, as its two factors in float32, without gradients."""

    down: jax.Array
    """A, ``[..., in, rank]``."""
    up: jax.Array
    """s B, ``[..., rank, out]``."""
    layout: Layout = dataclasses.field(metadata={"static": True})
    """Maps the base weight to the axes of their product."""
    has_dropout: bool = dataclasses.field(default=False, metadata={"static": True})

    def of_layer(self, layer: int) -> "Update":
        """Returns the update of ``weight[layer : layer + 1]``, whose first axis is of layers."""
        # Where the weight's axis 0 lies among the leading (stack) axes of the factors.
        axis = self.layout.axes.stack.index(0)
        down, up = (
            jax.lax.slice_in_dim(x, layer, layer + 1, axis=axis) for x in (self.down, self.up)
        )
        layout = dataclasses.replace(self.layout, shape=(1, *self.layout.shape[1:]))
        return Update(down, up, layout, self.has_dropout)

    def add_to(self, weight: jax.Array) -> jax.Array:
        """Returns the merged weight, with the dtype and the sharding of the base weight."""
        weight_sharding = jax.typeof(weight).sharding
        if not weight_sharding.mesh.explicit_axes:
            return _merge(self, weight)
        # Explicit mesh axes may reject the reshapes of the merge, so the compiler shards these.
        with_auto_axes: Any = auto_axes(_merge, out_sharding=weight_sharding)
        return with_auto_axes(self, weight)

    def subtract_from(self, merged: Stored, weight: jax.Array) -> Stored:
        """Returns Q(W + s A B) - s A B as a `Stored` of floats, sharded like the base weight."""
        return sharding.like_weight(lambda _, *operands: _subtract(*operands), weight, self, merged)


class Adapter(NamedTuple):
    """Where the adapter of one weight is, and how the model applies it."""

    down: str  # the path of A
    up: str  # the path of B
    scale: float
    layouts: tuple[Layout, Layout, Layout]  # of W, A and B
    is_added_to_weight: bool  # the model computes ``W + A @ B``, and not two branches
    has_dropout: bool = False

    @property
    def has_low_rank(self) -> bool:
        """Whether its two factors are smaller than the base weight."""
        base_layout, down_layout, _ = self.layouts
        return is_low_rank(down_layout.matrices[-1], base_layout.matrices[-2:])

    def is_served_like(self, other: "Adapter") -> bool:
        """Tells whether two adapters are equal once dropout is off."""
        either_has_dropout = self.has_dropout or other.has_dropout
        # Dropout's division by a probability may change the scale by a rounding error.
        if either_has_dropout and have_same_scale(self.scale, other.scale):
            return self._replace(scale=other.scale, has_dropout=other.has_dropout) == other
        return self == other

    def as_merged(self, base: str) -> MergedAdapter:
        """Returns the record of this adapter that the packed weight with the path `base` keeps.

        Its paths are relative to the deepest parent of W, A and B, so they stay valid if the layer
        moves: "mlp/kernel", "mlp/lora/a" and "mlp/lora/b" become "kernel", "lora/a" and "lora/b".
        """
        parents = ["", *(base[: n + 1] for n, letter in enumerate(base) if letter == "/")]
        common_parents = [x for x in parents if self.down.startswith(x) and self.up.startswith(x)]
        start = max(map(len, common_parents))
        return MergedAdapter(base[start:], self.down[start:], self.up[start:], self.scale)

    def make_update(self, down: jax.Array, up: jax.Array) -> Update:
        """Returns the `Update` s A B for the parameters A (`down`) and B (`up`).

        Its factors are float32 matrices on every device. They pass no gradients, since A and B get
        theirs from the adapter's own branch.
        """
        base_layout, down_layout, up_layout = self.layouts
        down, up = (
            sharding.replicate(jax.lax.stop_gradient(jnp.asarray(x, jnp.float32)))
            for x in (down, up)
        )
        down, up = down_layout.arrange(down), self.scale * up_layout.arrange(up)
        return Update(down, up, base_layout, self.has_dropout)


Adapters = Mapping[str, Adapter]
"""By the path of the base weight."""


def list_factors(adapters: Adapters) -> list[str]:
    """Lists the paths of all matrices A and B."""
    return [name for adapter in adapters.values() for name in (adapter.down, adapter.up)]


def select_bypassed(adapters: Adapters) -> Adapters:
    """Returns the adapters without dropout, whose branches run only for their gradients."""
    return {name: adapter for name, adapter in adapters.items() if not adapter.has_dropout}


def is_low_rank(rank: Any, sides: Sequence[Any]) -> bool:
    """Whether a rank is at most half of a matrix's shorter side; False for symbolic sizes."""
    is_static = all(type(size) is int for size in (rank, *sides))
    return is_static and rank <= _MAX_RANK_SHARE * min(sides)


def have_same_scale(first: float, second: float) -> bool:
    """Compares two adapter scales, allowing for the rounding error of dropout's scale."""
    return math.isclose(first, second, rel_tol=_SCALE_TOLERANCE)


def merge(adapters: Adapters, params: Mapping[str, Any]) -> dict[str, jax.Array]:
    """Returns the parameters that merging changes, by path: each W + s A B, and zeros for B."""
    changed = {}
    for name, adapter in adapters.items():
        for path, layout in zip((name, adapter.down, adapter.up), adapter.layouts, strict=True):
            if path not in params or params[path].size != layout.size:
                raise ValueError(
                    f"cannot merge the LoRA adapter of {name}: {path} is missing or does not have "
                    "the shape it had in training. Pass the base weights together with their "
                    "adapters. If they were sharded with `shard_map`, shard them under `jax.jit` "
                    "instead. To save the adapters unmerged, pass `lora=False` to `quantize`."
                )
        update = adapter.make_update(params[adapter.down], params[adapter.up])
        changed[name] = update.add_to(params[name])
        changed[adapter.up] = jnp.zeros_like(params[adapter.up])
    return changed


def bind_for_gradients(
    call: JaxprEqn, arrays: Sequence[Any], names: Sequence[str | None], adapters: Adapters
) -> Sequence[Any]:
    """Runs a custom-derivative call with merged LoRA adapters; only its tangents are meaningful.

    The call computes x W + s x A B, and its derivative rule cannot be rewritten. With a merged W,
    the gradient of x would count the adapter twice. So the call runs with A = 0, which gives the
    right gradients of all operands but B, whose gradient is then zero. A second run with B = 0
    adds that of B.

    Args:
        call: its equation.
        arrays: its operands, in which the base weights are merged already.
        names: the path of each operand that is a weight, and None for the others.
        adapters: the model's merged adapters.
    """
    stop_gradient = jax.lax.stop_gradient

    def zero_with_tangent(x: Any) -> Any:
        return x - stop_gradient(x)

    down_names = {adapter.down for adapter in adapters.values()}
    up_names = {x.up for x in adapters.values() if x.down in names and x.up in names}
    named_arrays = [*zip(names, arrays, strict=True)]

    with_zero_down = [zero_with_tangent(x) if name in down_names else x for name, x in named_arrays]
    results = bind(call, with_zero_down)
    if not up_names:
        return results
    with_zero_up = [
        zero_with_tangent(x) if name in up_names else stop_gradient(x) for name, x in named_arrays
    ]
    up_results = bind(call, with_zero_up)
    # Integer results have no tangents to add.
    return [
        result + up_result if jnp.issubdtype(result.dtype, jnp.inexact) else result
        for result, up_result in zip(results, up_results, strict=True)
    ]


def _expand(update: Update, shape: tuple[int, ...]) -> jax.Array:
    """Returns s A B in the shape of the base weight."""
    with jax.named_scope(WEIGHT_BASIS):
        matrices = jnp.matmul(update.down, update.up, precision="highest")
    return update.layout.restore(matrices).reshape(shape)


@jax.jit
def _subtract(update: Update, merged: Stored) -> Stored:
    """Dequantizes a merged weight and subtracts s A B; the result is floats with a scale of 1."""
    assert merged.layout is not None
    values = dequantize_all(merged) - merged.layout.arrange(_expand(update, merged.shape))
    # The difference is not on the quantization grid; its floats stand in for quantized values.
    scale = jnp.ones((*values.shape[:-2], 1, 1), values.dtype)
    codes = Quantized(values, scale, merged.codes.bits)
    return Stored(codes, merged.shape, merged.dtype, merged.layout, edition=merged.edition)


@jax.jit
def _merge(update: Update, weight: jax.Array) -> jax.Array:
    """Returns W + s A B in the dtype of W."""
    merged = weight + _expand(update, weight.shape)
    if weight.dtype == merged.dtype:
        return merged
    # XLA may skip a cast that the quantizer undoes, and training would then differ from the file.
    return jax.lax.optimization_barrier(merged.astype(weight.dtype))
