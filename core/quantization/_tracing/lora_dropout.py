"""Recognizes dropout among the equations that the search for LoRA adapters sees.

Dropout multiplies an array by a random mask, and divides it by the probability of keeping an
element. On average, and in a served model, it is the identity. So the search replaces each mask by
its mean, and finds the adapter and the scale that the model has without dropout.

The "reader" is the jaxpr interpreter, which passes each equation with its operands and results to
this search. `_MOVES` are the operations that keep an array's mean: copies, casts, broadcasts,
reshapes and transposes.
"""

import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from jax.extend.core import JaxprEqn

from . import views

_MOVES = (*views.IDENTITIES, "convert_element_type", "broadcast_in_dim", "reshape", "transpose")
_ARITHMETIC = {"sub": operator.sub, "mul": operator.mul, "div": operator.truediv}


class Masking(NamedTuple):
    """An array that is multiplied by a random mask."""

    array: Any
    mask: Any
    mean: float  # of the mask


class _Known(NamedTuple):
    """A constant or a random mask, described by the expected value of its elements."""

    mean: float
    is_random: bool


class DropoutSearch:
    """Tracks which arrays are constants or Bernoulli masks, during one pass of the `Reader`."""

    def __init__(self) -> None:
        # By the id of an array, which is kept so that no other array gets the id.
        self._known: dict[int, tuple[Any, _Known]] = {}

    def add_equation(self, equation: JaxprEqn, operands: Sequence[Any], result: Any) -> None:
        """Records the mean of an equation's first `result`, if it is a constant or a mask."""
        if (known := self._evaluate(equation, [*map(self._describe, operands)])) is not None:
            self._known[id(result)] = result, known

    def find_constant(self, array: Any) -> float | None:
        """Returns the value of all elements of an array, if it is known while tracing."""
        known = self._describe(array)
        return None if known is None or known.is_random else known.mean

    def find_masking(self, equation: JaxprEqn, operands: Sequence[Any]) -> Masking | None:
        """Recognizes ``mask * x`` and ``where(mask, x, 0)`` with a random mask; else None."""
        name = _name_operation(equation)
        if name == "mul":
            left, right = operands
            return self._as_masking(left, mask=right) or self._as_masking(right, mask=left)
        if name == "_where" and len(operands) == 3:
            mask, if_true, if_false = operands
        elif name == "select_n" and len(operands) == 3:
            mask, if_false, if_true = operands
        else:
            return None
        return self._as_masking(if_true, mask) if self.find_constant(if_false) == 0 else None

    def _as_masking(self, array: Any, mask: Any) -> Masking | None:
        """Returns a `Masking` if `mask` is random and `array` is neither a mask nor a constant."""
        known_mask = self._describe(mask)
        if known_mask is not None and known_mask.is_random and self._describe(array) is None:
            return Masking(array, mask, known_mask.mean)
        return None

    def _describe(self, array: Any) -> _Known | None:
        """Returns the mean of a scalar constant or a tracked array; None for any other array."""
        if isinstance(array, int | float | np.ndarray | np.generic) and np.ndim(array) == 0:
            return _Known(float(np.real(array)), is_random=False)
        _, known = self._known.get(id(array), (None, None))
        return known

    def _evaluate(self, equation: JaxprEqn, operands: list[_Known | None]) -> _Known | None:
        """Computes the mean of an equation's result from its operands' means; None if unknown."""
        name = _name_operation(equation)
        # The call inside `jax.random.bernoulli`; its last operand is the probability of a one.
        if name == "_bernoulli":
            probability = operands[-1]
            return None if probability is None else _Known(probability.mean, is_random=True)
        if name in _MOVES:
            return operands[0]
        if name not in _ARITHMETIC:
            return None
        left, right = operands
        # Means combine only under operations that are linear in a single random operand.
        if left is None or right is None or (left.is_random and right.is_random):
            return None
        if name == "div" and (right.is_random or right.mean == 0):
            return None
        return _Known(_ARITHMETIC[name](left.mean, right.mean), left.is_random or right.is_random)


def _name_operation(equation: JaxprEqn) -> str:
    """Returns the name of a primitive; for `jax.random.bernoulli` or `jnp.where`, of their call."""
    name = equation.primitive.name
    # Other calls stay "jit", since a user's function may have the name of a primitive.
    if name == "jit" and equation.params["name"] in ("_bernoulli", "_where"):
        return equation.params["name"]
    return name
