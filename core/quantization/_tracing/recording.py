"""Writes down the operations of an eager call, as a program that can be searched but not run.

Routers and LoRA adapters show only in the flow of data. A traced call has a jaxpr for that. An
eager call gets this record instead, so that the model's Python code need not run a second time.
"""

import weakref
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import Var

from .cpu_rewrites.inlining import FlatProgram

# Enough for a forward pass of a large model; a loop that generates tokens only repeats it.
_MAX_OPERATIONS = 100_000


class _Operation(NamedTuple):
    """The fields of a `JaxprEqn` that a search reads."""

    primitive: Any
    params: Mapping[str, Any]
    invars: list[Var]
    outvars: list[Var]


class Recording:
    """The operations on the arrays of one call. It keeps no activation alive."""

    def __init__(self, weights: Sequence[jax.Array]):
        self._variables: dict[int, tuple[weakref.ref[jax.Array], Var]] = {}  # by the array's id
        self._constants: dict[Var, Any] = {}
        self._operations: list[_Operation] = []
        self._weights = [*map(self._define, weights)]

    def add(
        self,
        primitive: Any,
        params: Mapping[str, Any],
        operands: Sequence[Any],
        results: Sequence[Any],
    ) -> None:
        """Records one operation."""
        if len(self._operations) < _MAX_OPERATIONS:
            inputs = [*map(self._find, operands)]
            outputs = [*map(self._define, results)]
            self._operations.append(_Operation(primitive, params, inputs, outputs))

    def as_program(self) -> FlatProgram:
        """Returns the program of the weights; all other arrays from outside are its constants."""
        constants = self._constants
        return FlatProgram([*constants], [*constants.values()], self._weights, self._operations, [])

    def _define(self, value: Any) -> Var:
        variable = Var(jax.typeof(value))
        if isinstance(value, jax.Array):
            self._variables[id(value)] = weakref.ref(value), variable
        return variable

    def _find(self, value: Any) -> Var:
        reference, variable = self._variables.get(id(value), (None, None))
        if reference is None or variable is None or reference() is not value:
            variable = self._define(value)
            self._constants[variable] = value
        return variable
