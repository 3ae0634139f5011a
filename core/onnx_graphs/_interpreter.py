"""Checks a `Graph`, and runs it node by node while JAX traces.

Exports compute the shapes of their arrays by nodes. Those run in NumPy at once, since all their
inputs are known, and leave nothing in JAX's program. So one graph serves every batch size.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from ..jax_tools import call_rewrites
from . import _guards, _precision
from ._operators import (
    elementwise,
    layers,
    native_lstm,
    recurrent,
    reductions,
    resizing,
    shapes,
    signature,
    windows,
)
from .graph import Graph, Node

OPERATORS = {
    name: operator
    for module in (elementwise, layers, recurrent, reductions, resizing, shapes, windows)
    for name, operator in module.OPERATORS.items()
}
call_rewrites.register(
    recurrent.plain_lstm_frames, call_rewrites.Rewrite(native_lstm.suits_kernel, native_lstm.run)
)
# Gets the name of a product, its first factor and its result; returns what replaces that result.
Tap = Callable[[str, Any, Any], Any]
_BRANCHES = "then_branch", "else_branch"  # of the operator If
_OF_SHAPES = "Shape", "Size"  # the operators that read no value of their input
_MARKS_OF_OPTIMIZERS = "com.microsoft.", "uantize", "QLinear", "Integer"  # in names of operators


def check(graph: Graph, parameters: Collection[str] = ()) -> None:
    """Raises a ValueError that names all that is not supported, or a name that nothing defines."""
    unsupported = set()
    for node in graph.all_nodes():
        if node.operator == "If" and len(node.branches()) == len(_BRANCHES):
            continue
        if node.operator not in OPERATORS:
            unsupported.add(node.operator)
        elif what := signature.find_unsupported(OPERATORS[node.operator], node, graph.opset):
            unsupported.add(f"{node.operator} {what}")
    if unsupported:
        listing = ", ".join(sorted(unsupported))
        raise ValueError(f"these operators are not supported: {listing}. {_advise(unsupported)}")
    _check_names(graph, set(parameters))


def find_static_names(graph: Graph) -> set[str]:
    """Returns the names whose values decide a shape, directly or by way of other nodes."""
    static = set()
    for node in graph.all_nodes():
        if node.operator in OPERATORS:
            positions = signature.static_positions(OPERATORS[node.operator])
            static |= {name for i, name in enumerate(node.inputs) if i in positions}
    return find_sources(graph, static)


def find_sources(graph: Graph, names: Collection[str]) -> set[str]:
    """Returns some names, and all on whose values theirs depend."""
    sources = set(names)
    for node in reversed(list(graph.all_nodes())):
        if sources.intersection(node.made_names()) and node.operator not in _OF_SHAPES:
            sources |= {*node.inputs, *(x for branch in node.branches() for x in branch.outputs)}
    return sources - {""}


def run(graph: Graph, given: Mapping[str, Any], tap: Tap | None = None) -> list[Any]:
    """Computes a graph's outputs from its inputs, and the arrays that it does not hold itself."""
    values = {"": None, **given, **graph.arrays}  # ONNX names an omitted input ""
    for node in graph.nodes:
        if node.operator == "If":
            results = _choose(node, values)
        else:
            results = _apply(node, [values[name] for name in node.inputs], graph.opset)
        if tap is not None and node.operator in ("MatMul", "Gemm"):
            results = [tap(node.outputs[0], values[node.inputs[0]], results[0])]
        values.update((name, x) for name, x in zip(node.outputs, results, strict=False) if name)
    return [values[name] for name in graph.outputs]


def _apply(node: Node, inputs: list[Any], opset: int) -> tuple[Any, ...]:
    static = signature.static_positions(OPERATORS[node.operator])
    where = f"{node.operator}, which makes {node.made_names()[0]!r}"
    if any(isinstance(x, Tracer) for i, x in enumerate(inputs) if i in static):
        raise ValueError(
            f"the shapes of {where}, depend on the values of the network's inputs, which JAX "
            "cannot compile; export the network without that part."
        )
    inputs = [np.asarray(x) if x is not None and i in static else x for i, x in enumerate(inputs)]
    place = f"the network fails at {where} of {', '.join(repr(x) for x in node.inputs if x)}: "
    try:
        with np.errstate(all="ignore"), jax.numpy_rank_promotion("allow"), _guards.at(place):
            results = _compute(node, inputs, static, opset)
    except (ArithmeticError, AttributeError, IndexError, TypeError, ValueError) as error:
        reason = (str(error).splitlines() or [type(error).__name__])[0].rstrip(".")
        raise ValueError(f"{place}{reason}.") from error
    return tuple(np.asarray(x) if isinstance(x, np.generic) else x for x in results)


def _compute(node: Node, inputs: list[Any], static: Collection[int], opset: int) -> tuple[Any, ...]:
    """Returns the results of a node: by NumPy if all its operands are known, and else by JAX."""
    operator = OPERATORS[node.operator]
    operands = [x for i, x in enumerate(inputs) if i not in static]

    def call(xp: Any, convert: Callable[[Any], Any]) -> tuple[Any, ...]:
        arguments = (x if i in static or x is None else convert(x) for i, x in enumerate(inputs))
        results = operator(xp, *arguments, **signature.keywords(operator, node, opset))
        return results if isinstance(results, tuple) else (results,)

    def in_floats() -> Any:
        if node.operator == "Cast":
            return inputs[0].astype(np.float32)
        return call(jnp, lambda x: x.astype(np.float32))[0]

    is_known = not any(isinstance(x, jax.Array) for x in operands)
    first, *others = call(np, lambda x: x) if is_known else call(jnp, _precision.narrow)
    if isinstance(first, jax.Array):  # Some operators take JAX for known operands too.
        _precision.check_operands(node, operands)
        if _guards.is_recording():
            _precision.check_overflow(node, operands, first, in_floats)
    return first, *others


def _choose(node: Node, values: Mapping[str, Any]) -> list[Any]:
    """Runs the operator If. Its branches see the names around them."""
    condition = values[node.inputs[0]].reshape(())
    branches = [node.attributes[name] for name in _BRANCHES]
    if not isinstance(condition, Tracer):
        return run(branches[0] if condition else branches[1], values)

    def run_branch(branch: Graph) -> tuple[list[Any], list[_guards.Check]]:
        # Checks can leave a traced branch only as its results.
        recording = _guards.recording() if _guards.is_recording() else contextlib.nullcontext([])
        with recording as checks:
            return [*map(_precision.narrow, run(branch, values))], checks

    # Both are traced, but one may be made for other shapes, as for another sample rate.
    traced, passed_checks, failures = {}, {}, {}
    for is_taken, branch in zip((True, False), branches, strict=True):
        try:
            traced[is_taken] = jax.jit(functools.partial(run_branch, branch))
            _, checks = traced[is_taken].eval_shape()
            passed_checks[is_taken] = [dataclasses.replace(x, holds=True) for x in checks]
        except ValueError as error:
            failures[is_taken] = error
    if len(failures) == len(branches):
        raise failures[True]
    if failures:
        ((fails_if, error),) = failures.items()
        # The branch that works runs; the other's error counts if the condition asks for it.
        _guards.require(condition != fails_if, str(error).rstrip("."))
        results, checks = traced[not fails_if]()
        _guards.record(checks)
        return [_mark_invalid(x, condition == fails_if) for x in results]

    def take(is_taken: bool) -> tuple[list[Any], dict[bool, list[_guards.Check]]]:
        results, checks = traced[is_taken]()
        return results, passed_checks | {is_taken: checks}  # one structure for both branches

    try:
        results, of_branches = jax.lax.cond(condition, lambda: take(True), lambda: take(False))
    except TypeError as error:
        raise ValueError(
            f"the branches of If, which makes {node.outputs[0]!r}, give different shapes, which "
            "JAX cannot compile; give what chooses between them as a number, outside of `jit`."
        ) from error
    _guards.record([*of_branches[True], *of_branches[False]])
    return results


def _mark_invalid(x: jax.Array, is_invalid: Any) -> jax.Array:
    """Turns floats into NaN, which is all that a program without checks can say."""
    return jnp.where(is_invalid, jnp.nan, x) if jnp.issubdtype(x.dtype, jnp.floating) else x


def _advise(unsupported: Collection[str]) -> str:
    """Returns the remedy for some operators."""
    if any(mark in name for name in unsupported for mark in _MARKS_OF_OPTIMIZERS):
        return "Take the plain export in float, not an optimized or quantized one."
    return "Export the network without them, or only its part that has none."


def _check_names(graph: Graph, outer: set[str]) -> None:
    defined = {"", *outer, *graph.arrays, *(given.name for given in graph.inputs)}

    def require(names: tuple[str, ...]) -> None:
        if missing := [name for name in names if name not in defined]:
            raise ValueError(f"it uses {missing[0]!r} before anything makes it; export it again.")

    for node in graph.nodes:
        require(node.inputs)
        for branch in node.branches():
            _check_names(branch, defined)
        defined.update(node.outputs)
    require(graph.outputs)
