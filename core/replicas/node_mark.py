"""The key that marks the arrays of an optimizer's state that differ between nodes.

`across_nodes` gives such arrays a leading axis of nodes, and nests each under the dictionary key
`PER_NODE`. A marker type would not work, because only keys survive ``nnx.state``, ``nn.unbox`` and
a checkpoint round trip.
"""

from ..jax_tools.paths import Path

PER_NODE = "per_node"


def is_per_node(path: Path) -> bool:
    """Returns whether an array of the state has a leading axis of nodes."""
    return PER_NODE in path


def without_mark(path: Path) -> Path:
    """Cuts a path at the `PER_NODE` key, giving its path in the wrapped optimizer's state."""
    return path[: path.index(PER_NODE)] if is_per_node(path) else path
