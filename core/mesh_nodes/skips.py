"""Counts the non-finite gradients that each node skips, and warns about long runs of skips.

The optimizer state holds three integers per node: the total number of skipped gradients,
the number of consecutive skips, and the index of the first non-finite gradient array. The warning
is a host callback inside a conditional branch, which a step with finite gradients does not enter.
"""

import functools
import logging
import sys
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.extend.core import Primitive
from jax.interpreters import mlir

from ..guards.texts import one_line
from ..jax_tools import annotations, jaxprs, paths
from ..jax_tools.paths import Arrays, Path
from .mapping import Nodes
from .state import SKIPS, stack

_TOTAL, _IN_A_ROW, _CULPRIT = range(3)
# Skips in a row at which a node warns. A dynamic loss scale may overflow a few times at the start.
_STREAKS = 20, 200, 2000, 20_000
_ADVICE = "Check the gradient for NaNs, which can come from taking the norm or square root of zero."
_LOG = logging.getLogger("gossamer")


def count_skipped(opt_state: Any) -> np.ndarray:
    """Returns how many gradients each node has skipped because they were not finite.

    In multi-host training, all processes must call this function.

    Args:
        opt_state: the state of an `across_nodes` optimizer, or the ``nnx.Optimizer`` that holds it.

    Returns:
        An integer array with one count per node. With ``optax.MultiSteps``, it counts microbatches.

    Example:
        >>> mesh = gossamer.make_mesh((2,), ("data",))
        >>> opt_state = gossamer.across_nodes(gossamer.diloco(1e-3), mesh).init(jnp.ones(4))
        >>> gossamer.count_skipped(opt_state).tolist()
        [0, 0]
    """
    found = [array for path, array in paths.arrays(opt_state).items() if SKIPS in path]
    if len(found) != 1:
        raise ValueError(
            "`opt_state` must contain the state of exactly one `across_nodes` optimizer, got "
            f"{len(found)}. Skipped gradients are not counted under `pmap` or `shard_map`."
        )
    (counts,) = found
    if not getattr(counts, "is_fully_addressable", True):
        counts = jax.jit(jnp.copy, out_shardings=counts.sharding.update(spec=jax.P()))(counts)
    return np.asarray(counts)[:, _TOTAL]


def init(params: Any, nodes: Nodes) -> Any:
    """Returns the first counts, boxed as the weights are: trainers shard a state by its boxes."""
    counts = jnp.zeros(3, jnp.int32)
    boxes = jax.tree.leaves(params, is_leaf=annotations.is_box)
    box = next(filter(jax.tree.leaves, boxes), None)
    if annotations.is_named_array(box):
        named_array: Any = type(box)
        counts = named_array(counts, (SKIPS,))
    elif annotations.is_variable(box):
        counts = annotations.rename(jax.tree.map(lambda _: counts, box), lambda _: (None,))
    return stack(counts, nodes)


def advance(counts: jax.Array, gradients: Sequence[jax.Array | None]) -> jax.Array:
    """Returns a node's counts after one more gradient, which has None for frozen arrays."""
    is_bad = jnp.array([x is not None and jnp.isnan(jnp.sum(x - x)) for x in gradients])
    after_skip = jnp.stack([counts[_TOTAL] + 1, counts[_IN_A_ROW] + 1, jnp.argmax(is_bad)])
    return jnp.where(
        is_bad.any(), after_skip.astype(jnp.int32), counts * np.array([1, 0, 0], np.int32)
    )


def callback_is_free(nodes: Nodes) -> bool:
    """Tells whether a host callback takes nothing away. JAX stores no program that has one."""
    # Nothing in a trace shows that its executable will be serialized, but this import does.
    if "jax.experimental.serialize_executable" in sys.modules:
        return False
    options, device = jax.config.values, nodes.mesh.devices.flat[0]
    if options["jax_enable_compilation_cache"] and options["jax_compilation_cache_dir"]:
        return False
    # An accelerator would wait for the host in every step, to decide the branch around it.
    return device.platform == "cpu"


def warn_in_step(
    counts: jax.Array, names: Sequence[Path], num_updates: int, nodes: Nodes
) -> jax.Array:
    """Returns the counts [nodes, 3]; a node whose streak has just grown long warns on its host."""

    def on_device(counts: jax.Array) -> jax.Array:
        """Takes the counts [nodes on this device, 3], and reports the first that is due."""
        excess = counts[:, _IN_A_ROW, None] - np.array([_STREAKS], np.int32)
        are_due = jnp.any((excess >= 0) & (excess < num_updates), axis=1)
        is_due = jnp.any(are_due)
        for axis in nodes.inner_axes:
            is_due &= jax.lax.axis_index(axis) == 0
        node = jax.lax.axis_index(nodes.axis_name) * len(counts) + jnp.argmax(are_due)
        warn = functools.partial(_warn_p.bind, counts, node, names=tuple(names))
        return jax.lax.cond(is_due, warn, lambda: counts)

    spec = jax.P(nodes.axis_name)
    run = jax.shard_map(on_device, mesh=nodes.mesh, in_specs=spec, out_specs=spec, check_vma=False)
    return jax.jit(run)(counts)


def warn_on_host(arrays: Arrays, root: Path) -> None:
    """Warns if the parts of a state that this process holds show that training has stalled."""
    state = {path[len(root) :]: x for path, x in arrays.items() if paths.starts_with(path, root)}
    if not all(isinstance(x, jax.Array) and not isinstance(x, Tracer) for x in state.values()):
        return
    (counts,) = (array for path, array in state.items() if SKIPS in path)
    streak = max(np.asarray(x.data)[:, _IN_A_ROW].max() for x in counts.addressable_shards)
    if streak >= _STREAKS[0]:
        _LOG.warning(
            "gossamer: a node has skipped its last %d gradients because they were not finite. %s",
            streak,
            _ADVICE,
        )


def _lower(context: mlir.LoweringRuleContext, *operands: Any, names: tuple[Path, ...]) -> Any:
    if not jaxprs.can_call_host(context):
        return operands[:1]

    def warn(counts: Any, node: Any) -> np.ndarray:
        counts = np.asarray(counts)
        own = counts[int(node) % len(counts)]
        name = one_line(paths.show(names[own[_CULPRIT]])) if names else ""
        _LOG.warning(
            f"gossamer: node {int(node)} has skipped {own[_IN_A_ROW]} gradients in a row and is "
            f"not training: the gradient of {name or 'a weight'} is not finite. {_ADVICE}"
        )
        return counts

    # A pure callback, since one with an effect would slow down every call of the step.
    def call(counts: jax.Array, node: jax.Array) -> jax.Array:
        result = jax.ShapeDtypeStruct(counts.shape, counts.dtype)
        return jax.pure_callback(warn, result, counts, node)

    return mlir.lower_fun(call, multiple_results=False)(context, *operands)


_warn_p = Primitive("warn_of_skipped_gradients")
_warn_p.def_abstract_eval(lambda counts, node, names: counts)
mlir.register_lowering(_warn_p, _lower, cacheable=False)
