"""Limits of the functions that an ONNX file defines, which are replaced by their bodies.

If each of forty functions calls the next one twice, a file of two kilobytes has 2^40 nodes.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

# PyTorch writes a function for each module: a large encoder nests ten, and has 10,000 nodes.
MAX_DEPTH = 100
MAX_NODES = 1_000_000
MAX_BYTES = 2**31 - 1  # of protobuf
_REMEDY = "export it without functions"


class _Size(NamedTuple):
    """Of some nodes, once every call among them is replaced."""

    nodes: int
    bytes: int
    depth: int  # of calls and branches


def check_expansion(model: Any) -> None:
    """Raises a ValueError if a model would be beyond a limit with its functions inlined."""
    bodies = {(x.domain, x.name, x.overload): x.node for x in model.functions}
    sizes: dict[tuple[str, str, str], _Size] = {}

    def measure(nodes: Iterable[Any], depth: int) -> _Size:
        _check_depth(depth)  # This also ends a function that calls itself.
        parts = [measure_node(node, depth) for node in nodes]
        deepest = max((x.depth for x in parts), default=0)
        return _Size(sum(x.nodes for x in parts), sum(x.bytes for x in parts), deepest)

    def measure_node(node: Any, depth: int) -> _Size:
        key = node.domain, node.op_type, node.overload
        branches = [x.g.node for x in node.attribute if x.HasField("g")]
        if key in bodies and branches:  # The body could repeat them any number of times.
            raise ValueError(f"it gives a graph to its function {node.op_type!r}; {_REMEDY}.")
        if key in bodies and key not in sizes:  # once, or measuring would take as long as inlining
            sizes[key] = measure(bodies[key], depth + 1)
        inner = [sizes[key]] if key in bodies else [measure(x, depth + 1) for x in branches]
        return _Size(
            1 + sum(x.nodes for x in inner),
            node.ByteSize() + sum(x.bytes for x in inner),
            max((1 + x.depth for x in inner), default=0),
        )

    size = measure(model.graph.node, 0)
    _check_depth(size.depth)
    if size.nodes > MAX_NODES or size.bytes > MAX_BYTES:
        raise ValueError(
            f"its functions must unfold to at most {MAX_NODES:,} nodes and 2 GB, got "
            f"{size.nodes:,} nodes of {size.bytes:,} bytes; {_REMEDY}."
        )


def _check_depth(depth: int) -> None:
    if depth > MAX_DEPTH:
        raise ValueError(f"its functions must nest at most {MAX_DEPTH} deep; {_REMEDY}.")
