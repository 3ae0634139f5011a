"""Selects the arrays for small `diloco` checkpoints, which omit the per-node optimizer state.

Right after an outer step, a node's offset from the global parameters is only the quantization error
of its last message, and the moments of its inner optimizer can be estimated again. With
``shared_only=True``, `Checkpointer` omits the offsets and the moments, and both are restored as
zeros.

The step count of the moments is reset too. Adam's bias correction must restart together with the
moments, or the first updates would be up to 1 / sqrt(1 - b2) times too large. Schedules keep their
step count.
"""

from collections.abc import Collection
from typing import Any

from ..jax_tools import paths
from ..jax_tools.paths import Path
from .state import OFFSETS, OPTIMIZER
from .stored_arrays import as_nested_dicts, leaves_by_path

MARK = "shared_state_only"  # a top-level key, by which `from_checkpoint` knows such a checkpoint
_MOMENTS = "mu", "nu"  # fields of optax's Adam and Muon


def select(tree: Any) -> dict[str, Any]:
    """Returns the leaves to save, in nested dicts that give them the same paths as in `tree`."""
    leaves = leaves_by_path(tree)
    local = find_local(leaves)
    if not local:
        raise ValueError(
            "`shared_only` requires the optimizer state of `across_nodes(diloco(...))`, but the "
            "pytree being saved contains none. Omit `shared_only`: other optimizers need full "
            "checkpoints."
        )
    return {MARK: 1} | as_nested_dicts({x: leaf for x, leaf in leaves.items() if x not in local})


def find_local(leaves: Collection[Path]) -> set[Path]:
    """Finds the leaves that a small checkpoint omits; by path, since ``nnx.state`` drops types."""
    names = set(map(_without_box, leaves))
    inner_states, omitted = set(), set()
    for path in leaves:
        if OPTIMIZER in path and "inertia" in path[path.index(OPTIMIZER) :]:
            root = path[: path.index(OPTIMIZER)]
            position = path.index("inertia", len(root))
            if (*path[:position], "step") in names:  # and not a weight that is called "inertia"
                inner_states.add((*path[:position], "inner"))
                omitted.add((*root, OFFSETS, *_without_box(path[position + 1 :])))
    for inner in inner_states:
        for path in leaves:
            if paths.starts_with(path, inner):
                omitted.update(_find_moment_fields(path, len(inner)))
    return {path for path in leaves if any(path[: i + 1] in omitted for i in range(len(path)))}


def _find_moment_fields(path: Path, start: int) -> list[Path]:
    """Returns the field that holds a moment, and its step count; nothing for any other leaf."""
    for position in range(start, len(path)):
        if path[position] in _MOMENTS:
            return [path[: position + 1], (*path[:position], "count")]
    return []


def _without_box(name: Path) -> Path:
    """Removes the key that a flax box adds to the name of its array."""
    return name[:-1] if name[-1:] == ("value",) else name
