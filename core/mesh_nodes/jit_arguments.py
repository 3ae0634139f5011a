"""Finds the concrete arguments with which the enclosing ``jax.jit`` was called.

A traced function receives only tracers, so the concrete values are read from JAX's frames on the
Python call stack. If another JAX version has different frames, no values are found. `agreement`
uses the values to compare the arguments of different processes.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from jax.core import Tracer

from ..guards import diagnostics
from ..replicas import chain_order
from .paths import Path

_JIT, _TRACING = "jax._src.pjit", "jax._src.interpreters.partial_eval"  # modules of JAX


class Given(NamedTuple):
    """What a program has passed to its outermost ``jax.jit``."""

    values: dict[Path, Any]  # arrays, or whatever stands for them, such as `jax.ShapeDtypeStruct`
    is_call: bool  # whether the function will run on them, and is not only traced or lowered


@diagnostics.optional(Given({}, is_call=False))
def find_given(arrays: Mapping[Path, Any]) -> Given:
    """Finds the values of those arrays that have come through all ``jax.jit`` unchanged."""
    value_of: dict[int, Any] = {}  # by the identity of a tracer, which its frame keeps alive
    entries: list[str] = []  # the functions of `_JIT` on the stack, the outermost first
    passed: list[Any] = []  # to the latest `jax.jit`, until their tracers are found
    for frame in reversed(list(chain_order.callers())):
        module = frame.f_globals.get("__name__")
        if module == _JIT:
            entries.append(frame.f_code.co_name)
            passed = list(frame.f_locals.get("args_ft", passed))
        elif module == _TRACING and "in_tracers" in frame.f_locals:
            tracers = list(frame.f_locals["in_tracers"])
            if len(tracers) == len(passed):
                for tracer, value in zip(tracers, passed, strict=True):
                    value_of[id(tracer)] = value_of.get(id(value), value)
            passed = []

    found = {path: value_of.get(id(array), array) for path, array in arrays.items()}
    values = {path: value for path, value in found.items() if not isinstance(value, Tracer)}
    return Given(values, is_call=entries[:1] == ["cache_miss"])
