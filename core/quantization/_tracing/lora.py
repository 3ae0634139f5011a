"""LoRA adapters that are merged into their base weights before quantization.

A deployed model multiplies Q(W + s A B), so training must do that too. The straight-through
gradients of A and B are those of the float adapter. So the adapter's own branch stays in the
program for its gradients, with the value zero, and a frozen W needs no gradient.

References:
    E. Hu et al., "LoRA: Low-Rank Adaptation of Large Language Models", 2021, arXiv:2106.09685.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import auto_axes

from ...jax_tools.jaxprs import WEIGHT_BASIS, bind
from . import sharding
from .layouts import Layout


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

    def of_layer(self, layer: int) -> "Update":
        """Returns the update of ``weight[layer : layer + 1]``, whose first axis is of layers."""
        axis = self.layout.axes.stack.index(0)
        down, up = (
            jax.lax.slice_in_dim(x, layer, layer + 1, axis=axis) for x in (self.down, self.up)
        )
        return Update(down, up, dataclasses.replace(self.layout, shape=(1, *self.layout.shape[1:])))

    def add_to(self, weight: jax.Array) -> jax.Array:
        """Returns the merged weight, with the dtype and the sharding of the base weight."""
        placement = jax.typeof(weight).sharding
        if not placement.mesh.explicit_axes:
            return _merge(self, weight)
        automatic: Any = auto_axes(_merge, out_sharding=placement)
        return automatic(self, weight)


class Adapter(NamedTuple):
    """Where the adapter of one weight is, and how the model applies it."""

    down: str  # the path of A
    up: str  # the path of B
    scale: float
    layouts: tuple[Layout, Layout, Layout]  # of W, A and B
    is_added_to_weight: bool  # the model computes ``W + A @ B``, and not two branches

    def make_update(self, down: jax.Array, up: jax.Array) -> Update:
        """Arranges the values of A and B as matrices."""
        of_base, of_down, of_up = self.layouts
        down, up = (
            sharding.replicate(jax.lax.stop_gradient(jnp.asarray(x, jnp.float32)))
            for x in (down, up)
        )
        return Update(of_down.arrange(down), self.scale * of_up.arrange(up), of_base)


Adapters = Mapping[str, Adapter]
"""By the path of the base weight."""


def list_factors(adapters: Adapters) -> list[str]:
    """Lists the paths of all matrices A and B."""
    return [name for adapter in adapters.values() for name in (adapter.down, adapter.up)]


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
    """Runs a call with a custom derivative, for the tangents of its results.

    The rule cannot be rewritten, and would count a merged adapter twice. So one factor gets the
    value zero: with A = 0 the rule gives all gradients but B's, and with B = 0 it gives that one.

    Args:
        call: its equation.
        arrays: its operands, in which the base weights are merged already.
        names: the path of each operand that is a weight.
        adapters: the model's merged adapters.
    """
    stop = jax.lax.stop_gradient
    downs = {x.down for x in adapters.values()}
    ups = {x.up for x in adapters.values() if x.down in names and x.up in names}
    pairs = [*zip(arrays, names, strict=True)]
    results = bind(call, [x - stop(x) if name in downs else x for x, name in pairs])
    if not ups:
        return results
    for_ups = bind(call, [x - stop(x) if name in ups else stop(x) for x, name in pairs])
    return [
        first + second if jnp.issubdtype(first.dtype, jnp.inexact) else first
        for first, second in zip(results, for_ups, strict=True)
    ]


@jax.jit
def _merge(update: Update, weight: jax.Array) -> jax.Array:
    with jax.named_scope(WEIGHT_BASIS):
        matrices = jnp.matmul(update.down, update.up, precision="highest")
    merged = weight + update.layout.restore(matrices).reshape(weight.shape)
    if weight.dtype == merged.dtype:
        return merged
    # XLA may skip a cast that the quantizer undoes, and training would then differ from the file.
    return jax.lax.optimization_barrier(merged.astype(weight.dtype))
