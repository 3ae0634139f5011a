"""Finds the batch among the arguments of a training step, and shards it across the nodes.

The module also detects two likely mistakes: a batch argument whose arrays differ in length, and a
step that reads the examples of only some nodes, as ``batch[0]`` does.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import jax
from jax.extend.core import JaxprEqn, Literal

from ..guards import user_warnings
from ..jax_tools import jaxprs, paths
from ..jax_tools.paths import Arrays, Path
from . import state
from .mapping import Nodes
from .partitioning.distributions import (
    REPLICATED,
    Distribution,
    read_sharding,
    shape_of,
    shard_evenly,
)
from .tracing import TracedStep


def find_examples(arrays: Arrays, roots: list[Path], batch_axis: int) -> Arrays:
    """Returns the arrays of the batch that have a dimension for examples."""
    if not state.find_roots(arrays):
        raise ValueError(
            "a step wrapped in `per_node` must take the state of an optimizer of `across_nodes` "
            "as an argument, but no argument contains such a state. Wrap your optimizer with "
            "`gossamer.across_nodes(optimizer, mesh)`, and pass its state to the step."
        )
    examples = {
        path: array
        for path, array in arrays.items()
        if array.ndim > batch_axis and any(paths.starts_with(path, root) for root in roots)
    }
    if roots and (not examples or any(map(state.is_in_state, examples))):
        raise ValueError(
            "`batch` must name the step function's data argument, which has a row for each "
            f"example, got {' and '.join(map(paths.show, roots))}. Pass `batch=None` if the step "
            "has no data argument."
        )
    return examples


def divide(examples: Arrays, batch_axis: int, nodes: Nodes) -> dict[Path, Distribution]:
    """Shards the batch. By default that does no harm to an array without examples."""
    held = {}
    for path, array in examples.items():
        held[path] = read_sharding(jax.typeof(array).sharding, array.shape, nodes)
        if held[path] == REPLICATED:
            held[path] = shard_evenly(array.shape, batch_axis, nodes.number)
    largest = max(examples, key=lambda path: examples[path].size, default=None)
    if largest is not None and held[largest] == REPLICATED:
        raise ValueError(
            f"the size of dimension {batch_axis} of `batch` must be a multiple of the "
            f"{nodes.number} nodes, got shape {examples[largest].shape} at {paths.show(largest)}. "
            "Drop or pad an incomplete final batch, or set `batch_axis` if the examples lie along "
            f"another dimension. For `speech.batches`, pass `row_multiple={nodes.number}`."
        )
    return held


def doubt_the_rows(batch: Mapping[Path, Distribution], roots: list[Path]) -> str | None:
    """Says why an argument may hold more than examples, which a node must not get a part of."""
    for root in roots:
        inside = (x for x in batch if paths.starts_with(x, root) and batch[x] != REPLICATED)
        by_length = {batch[path].block: paths.show(path) for path in inside}
        if len(by_length) > 1:
            first, second, *_ = by_length.values()
            return (
                f"{first} and {second} differ in length, but both would be split across the "
                "nodes. Move arrays without a batch dimension, such as class weights, to an "
                "argument that is not listed in `batch`. Pass batches of different sizes as "
                "separate arguments, and list each in `batch`."
            )
    return None


def warn_if_nodes_are_unread(
    traced: TracedStep, batch: Mapping[Path, Distribution], nodes: Nodes
) -> None:
    """Warns a step that cuts some nodes' examples off the batch, as ``batch[0]`` does."""
    jaxpr = traced.jaxpr
    for path, variable in zip(traced.inputs, jaxpr.invars, strict=True):
        held = batch.get(path, REPLICATED)
        if held == REPLICATED:
            continue
        spans = _find_read(jaxpr, variable, held.dimension)
        read = {
            x for first, last in spans for x in range(first // held.block, last // held.block + 1)
        }
        if 0 < len(read) < nodes.number:
            user_warnings.warn(
                f"the step reads the examples of only {len(read)} of {nodes.number} nodes from "
                f"{paths.show(path)}, because its indices refer to the global batch. To index "
                "into each node's shard of the batch instead, pass `local_batch=True` to "
                "`per_node`."
            )
            return


def _find_read(jaxpr: Any, variable: Any, dimension: int) -> Iterator[tuple[int, int]]:
    """Yields the first and the last index that each reader of an array takes along a dimension."""
    for equation in jaxpr.eqns:
        for position, operand in enumerate(equation.invars):
            if operand is not variable:
                continue
            if (body := jaxprs.called_jaxpr(equation)) is not None:
                yield from _find_read(body, body.invars[position], dimension)
            elif equation.primitive.name in ("sharding_constraint", "convert_element_type"):
                yield from _find_read(jaxpr, equation.outvars[0], dimension)
            else:
                yield _span(equation, dimension) or (0, shape_of(variable)[dimension] - 1)
    if any(result is variable for result in jaxpr.outvars):
        yield 0, shape_of(variable)[dimension] - 1


def _span(equation: JaxprEqn, dimension: int) -> tuple[int, int] | None:
    name, options = equation.primitive.name, equation.params
    if name == "slice":
        return options["start_indices"][dimension], options["limit_indices"][dimension] - 1
    if name == "dynamic_slice" and isinstance(start := equation.invars[1 + dimension], Literal):
        return int(start.val), int(start.val) + options["slice_sizes"][dimension] - 1
    return None
