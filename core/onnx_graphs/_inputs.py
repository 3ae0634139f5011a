"""The inputs of a call: their names, shapes and types, and their values where these are known."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from ..jax_tools import trees
from . import _precision
from ._guards import Check
from .graph import DTYPE_NUMBERS, Graph, Input

_KEEP_VALUES = "Cast", "Flatten", "Identity", "Reshape", "Squeeze", "Transpose", "Unsqueeze"
_BOOL = DTYPE_NUMBERS[np.dtype(bool)]
_FLOAT32 = DTYPE_NUMBERS[np.dtype(np.float32)]
_EXACT_INTEGERS = 2**24  # Beyond it float32 loses whole units, such as the seconds of a date.


class Lookup(NamedTuple):
    """A Gather whose indices are an input of the graph as it stands."""

    source: str  # the name of that input
    table: str
    axis: int


def name_inputs(wanted: Sequence[Input], inputs: Sequence[Any]) -> dict[str, Any]:
    """Names the inputs of a call, which come in their order or as one dictionary."""
    names = [x.name for x in wanted]
    if len(inputs) == 1 and isinstance(inputs[0], Mapping):
        if set(inputs[0]) == set(names):
            return {name: inputs[0][name] for name in names}
        given = ", ".join(map(str, inputs[0]))
    elif len(inputs) == len(wanted):
        return dict(zip(names, inputs, strict=True))
    else:
        given = f"{len(inputs)} inputs"
    raise ValueError(f"the network takes {', '.join(map(str, wanted))}, got {given}.")


def find_rounded(graph: Graph) -> list[str]:
    """Names the inputs of float64 that JAX rounds to float32, and the graph itself does not."""

    def is_cast_at_once(name: str) -> bool:
        users = (node for node in graph.all_nodes() if name in node.inputs)
        return all(x.operator == "Shape" or x.attributes.get("to") == _FLOAT32 for x in users)

    doubles = (x.name for x in graph.inputs if x.dtype == np.float64)
    return [x for x in doubles if _precision.is_narrowed(np.float64) and not is_cast_at_once(x)]


def find_lost_units(graph: Graph, inputs: Mapping[str, Any]) -> Check | None:
    """Returns a failed check if a known input of float64 is so large that JAX loses its units."""
    for name in find_rounded(graph):
        if np.any(np.abs(inputs[name]) > _EXACT_INTEGERS):
            message = f"`{name}` needs more digits than float32 has; {_precision.REMEDY}."
            return Check(False, message, is_of_precision=True)
    return None


def check_values(
    graph: Graph, lookups: Sequence[Lookup], params: Mapping[str, Any], inputs: Mapping[str, Any]
) -> None:
    """Refuses known integers that lie beyond a table, or that their type cannot hold."""
    table_sizes = _find_table_sizes(graph, lookups, params)
    for wanted in graph.inputs:
        value = inputs[wanted.name]
        if wanted.dtype.kind not in "iu" or trees.is_traced(value):
            continue
        x = np.asarray(value)
        if x.dtype.kind not in "iu":
            continue
        size = table_sizes.get(wanted.name)
        # Gather counts negative indices from the end.
        if size is not None and (beyond := x[(x < -size) | (x >= size)]).size:
            raise ValueError(
                f"`{wanted.name}` must index a table of {size} rows, got {beyond[0]}; take the "
                "tokenizer or the numbering that belongs to this network."
            )
        dtype = jax.dtypes.canonicalize_dtype(wanted.dtype)
        if x.dtype == dtype:
            continue
        limits = np.iinfo(dtype)
        if (beyond := x[(x < limits.min) | (x > limits.max)]).size:
            remedy = f"; {_precision.REMEDY}" if _precision.is_narrowed(wanted.dtype) else ""
            raise ValueError(f"`{wanted.name}` must fit {limits.dtype}, got {beyond[0]}{remedy}.")


def convert(value: Any, wanted: Input) -> Any:
    """Gives an input the graph's dtype; raises a ValueError if it has another shape or kind."""
    x = jnp.asarray(value)
    sizes = x.shape if wanted.shape is None else wanted.shape
    fits = len(sizes) == x.ndim and all(
        isinstance(size, str) or size == n for size, n in zip(sizes, x.shape, strict=True)
    )
    would_round = jnp.issubdtype(x.dtype, jnp.inexact) and not jnp.issubdtype(
        wanted.dtype, jnp.inexact
    )
    if would_round or not fits:
        raise ValueError(f"the network takes {wanted}, got {x.dtype}{list(x.shape)}.")
    if x.ndim == 0 and not isinstance(value, Tracer) and wanted.dtype.kind in "biu":
        return np.asarray(value, wanted.dtype)  # It stays known, and so may choose a branch.
    return x.astype(jax.dtypes.canonicalize_dtype(wanted.dtype))


def find_lookups(graph: Graph) -> list[Lookup]:
    """Finds the nodes that look up an input."""
    sources = {given.name: given.name for given in graph.inputs}  # the input that a value holds
    lookups = []
    for node in graph.nodes:
        if node.operator in _KEEP_VALUES and node.inputs[0] in sources:
            if node.attributes.get("to") != _BOOL:  # a cast to booleans loses the values
                sources[node.outputs[0]] = sources[node.inputs[0]]
        elif node.operator == "Gather" and node.inputs[1] in sources:
            axis = node.attributes.get("axis", 0)
            lookups.append(Lookup(sources[node.inputs[1]], node.inputs[0], axis))
    return lookups


def _find_table_sizes(
    graph: Graph, lookups: Sequence[Lookup], params: Mapping[str, Any]
) -> dict[str, int]:
    """Finds the rows of the smallest table in which each input is looked up."""
    sizes = {}
    for source, name, axis in lookups:
        table = params.get(name, graph.arrays.get(name))
        if table is None:  # The graph computes it.
            continue
        shape = table.shape
        if -len(shape) <= axis < len(shape):  # else the node itself fails
            sizes[source] = min(shape[axis], sizes.get(source, shape[axis]))
    return sizes
