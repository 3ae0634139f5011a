"""Warns if the ``out_shardings`` of ``jax.jit`` gather per-node optimizer state onto all nodes.

Gathering this state sends more bytes than dense training. JAX does not tell a traced function its
output shardings, and a second compilation would be expensive, so the shardings are read from the
``jax.jit`` frame on the Python call stack. If the lookup fails, for example because another JAX
version has different frames, there is no warning, but `measure_traffic` still reports the problem.
"""

from typing import Any

import jax

from ..guards import diagnostics, user_warnings
from ..jax_tools import annotations, paths
from ..replicas import chain_order
from ..replicas.node_mark import is_per_node
from .mapping import Nodes


def warn_if_gathered(result: Any, nodes: Nodes) -> None:
    """Looks at the shardings that the enclosing ``jax.jit`` prescribes for a step's result."""
    if nodes.number == 1:
        return
    prescribed = paths.flatten(_find_out_shardings())  # a prefix of the result
    for path in filter(is_per_node, paths.arrays(result)):
        starts = (path[:length] for length in range(len(path) + 1))
        sharding = next((prescribed[start] for start in starts if start in prescribed), None)
        spec = getattr(sharding, "spec", sharding)
        if isinstance(spec, jax.P) and not _keeps_with_nodes(spec, nodes.axis_name):
            user_warnings.warn(
                "this step saves no bytes compared with dense training: its `out_shardings` "
                f"gather the per-node optimizer state {paths.show(path)} from all nodes. Pass "
                "None as the sharding of the optimizer state, or shard the first dimension of the "
                f"arrays under its `per_node` keys over {nodes.axis_name!r}. If you use logical "
                "axis rules, you may need a rule that maps this axis name to itself."
            )
            return


def _keeps_with_nodes(spec: jax.P, axis_name: str) -> bool:
    first = spec[0] if spec else None
    return first is jax.P.UNCONSTRAINED or axis_name in annotations.as_axes(first)


@diagnostics.optional(None)
def _find_out_shardings() -> Any:
    """Returns the ``out_shardings`` of the innermost ``jax.jit`` that is being traced, or None."""
    for frame in chain_order.callers():
        if frame.f_globals.get("__name__") != "jax._src.pjit":
            continue
        for value in frame.f_locals.values():
            if hasattr(type(value), "out_shardings_treedef"):
                return value.out_shardings_treedef.unflatten(value.out_shardings_leaves)
    return None
