"""Finds the concrete arguments with which the enclosing ``jax.jit`` was called.

A traced function receives only tracers, so the concrete values are read from JAX's frames on the
Python call stack. If another JAX version has different frames, no values are found. `agreement`
uses the values to compare the arguments of different processes, and `step_shardings` and
`mean_model` use their shardings. `quantize` looks for buffers and batch statistics.

A `Path` is a pytree key path, as a tuple of strings. `chain_order.callers()` yields the Python
stack frames, the innermost first. A function under ``diagnostics.optional(fallback)`` returns the
fallback if JAX's internals have changed.
"""

from collections.abc import Iterable, Mapping
from types import FrameType
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.core import Tracer

from ..guards import diagnostics
from ..jax_tools.paths import Path
from . import chain_order

_JIT, _TRACING = "jax._src.pjit", "jax._src.interpreters.partial_eval"  # modules of JAX
# Other functions of JAX that trace a body, each with the variable that holds its flat arguments.
_ARGUMENTS_OF = {
    "_shard_map_staging": "args",
    "scan": "args",
    "while_loop": "init_val_flat",
    "fun_remat": "args_flat",
}
# `pmap`, `shard_map` and mixed precision apply these to the arguments that they pass on.
_KEEP_VALUES = ("squeeze", "pvary", "convert_element_type", "stop_gradient")


class Given(NamedTuple):
    """The concrete arguments of the outermost ``jax.jit`` call."""

    values: dict[Path, Any]  # arrays, or whatever stands for them, such as `jax.ShapeDtypeStruct`
    is_call: bool  # whether the function will run on them, and is not only traced or lowered


class _Argument(NamedTuple):
    """One array that is passed to a ``jax.jit`` on the stack."""

    tracer: Any  # what the function receives
    value: Any  # what its caller has passed, which is a tracer under an outer `jax.jit`
    in_sharding: Any  # its entry in `in_shardings`, or JAX's placeholder for none


@diagnostics.optional(Given({}, is_call=False))
def find_given(arrays: Mapping[Path, Any]) -> Given:
    """Finds the concrete values of the tracers that are unmodified ``jax.jit`` arguments."""
    value_of: dict[int, Any] = {}  # by the identity of a tracer, which its frame keeps alive
    for tracer, value, _ in _list_arguments():
        # Outer calls come first, so a value that is itself a tracer is already resolved.
        value_of[id(tracer)] = value_of.get(id(value), value)
    found = {path: value_of.get(id(array), array) for path, array in arrays.items()}
    values = {path: value for path, value in found.items() if not isinstance(value, Tracer)}
    # JAX enters through `cache_miss` when a jitted function is called, but not when it is only
    # traced or lowered.
    jit_functions = [
        frame.f_code.co_name for frame in chain_order.callers() if _module_of(frame) == _JIT
    ]
    outermost = jit_functions[-1] if jit_functions else None
    return Given(values, is_call=outermost == "cache_miss")


@diagnostics.optional({})
def find_shardings(arrays: Mapping[Path, Any]) -> dict[Path, jax.NamedSharding]:
    """Finds the shardings of concrete arrays, and of tracers that are arguments of ``jax.jit``."""
    sharding_of: dict[int, Any] = {}  # by the identity of a tracer

    def look_up(array: Any) -> Any:
        is_traced = isinstance(array, Tracer)
        return sharding_of.get(id(array)) if is_traced else getattr(array, "sharding", None)

    for tracer, value, in_sharding in _list_arguments():
        is_prescribed = isinstance(in_sharding, jax.NamedSharding)
        sharding_of[id(tracer)] = in_sharding if is_prescribed else look_up(value)
    found = {path: look_up(array) for path, array in arrays.items()}
    return {path: x for path, x in found.items() if isinstance(x, jax.NamedSharding)}


@diagnostics.optional({})
def find_sources(arrays: Mapping[str, Any], known: Iterable[Any] = ()) -> dict[str, Any]:
    """Traces arrays back through JAX's transformations, to concrete arrays or `known` tracers.

    A source may have another dtype. For a mapped array, it is the full array before mapping, and
    for the carry of a loop, its first value.
    """
    passed = {id(x.tracer): x.value for x in _list_arguments(only_jit=False)}
    known_ids = {*map(id, known)}

    def trace_back(array: Any) -> Any:
        """Returns the concrete array from which `array` comes unchanged; None if there is none."""
        if not isinstance(array, Tracer) or id(array) in known_ids:
            return array
        if id(array) in passed:
            return trace_back(passed[id(array)])
        for field in "primal", "val":  # of the tracers of autodiff, and of `vmap`
            if isinstance(inner := getattr(array, field, None), jax.Array | np.ndarray):
                return trace_back(inner)
        # A tracer of `jit` knows the equation that produced it.
        equation = getattr(array, "parent", None)
        keeps_values = equation is not None and equation.primitive.name in _KEEP_VALUES
        return trace_back(equation.in_tracers[0]) if equation and keeps_values else None

    sources = {name: trace_back(array) for name, array in arrays.items()}
    return {name: source for name, source in sources.items() if source is not None}


def _list_arguments(*, only_jit: bool = True) -> list[_Argument]:
    """Pairs each tracer argument with the value passed for it, for all ``jax.jit`` on the stack.

    While ``jax.jit(f)(x)`` traces `f`, one frame of JAX holds `x`, and a deeper frame holds the
    tracer that `f` receives instead. Outer calls come first in the result. Without `only_jit`, it
    includes the arguments of ``shard_map``, loops and ``checkpoint``.
    """
    arguments: list[_Argument] = []
    passed: list[tuple[Any, Any]] = []  # (value, in_sharding), until their tracers are found
    # The strings below name JAX's own local variables; "args_ft" holds the flattened arguments.
    for frame in reversed(list(chain_order.callers())):
        module, name = _module_of(frame), frame.f_code.co_name
        variables = frame.f_locals if module in (_JIT, _TRACING) else {}
        if module == _JIT and "args_ft" in variables:
            values = list(variables["args_ft"])
            in_shardings = variables.get("in_shardings_flat", [None] * len(values))
            passed = list(zip(values, in_shardings, strict=True))
        elif not only_jit and name in _ARGUMENTS_OF and str(module).startswith("jax._src."):
            passed = [(value, None) for value in frame.f_locals.get(_ARGUMENTS_OF[name], ())]
        elif module == _TRACING and "in_tracers" in variables:
            tracers = list(variables["in_tracers"])
            if len(tracers) == len(passed):  # Otherwise JAX traces something else.
                for tracer, (value, in_sharding) in zip(tracers, passed, strict=True):
                    arguments.append(_Argument(tracer, value, in_sharding))
            passed = []
    return arguments


def _module_of(frame: FrameType) -> str | None:
    return frame.f_globals.get("__name__")
