"""ONNX operators that work on each element alone, with NumPy's broadcasting.

An operator accepts the array module `xp` (NumPy for values known while tracing, else
``jax.numpy``), the node's inputs, and its ONNX attributes by keyword. Every supported attribute
needs a parameter, even if it has no effect.
"""

import functools
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from .._guards import require
from ..graph import DTYPES
from .signature import Array, Dtype, Operator, Static

_UNARY = {
    "Abs": "abs",
    "Acos": "arccos",
    "Asin": "arcsin",
    "Atan": "arctan",
    "BitwiseNot": "invert",
    "Ceil": "ceil",
    "Cos": "cos",
    "Exp": "exp",
    "Floor": "floor",
    "IsNaN": "isnan",
    "Log": "log",
    "Neg": "negative",
    "Not": "logical_not",
    "Reciprocal": "reciprocal",
    "Round": "rint",
    "Sign": "sign",
    "Sin": "sin",
    "Sqrt": "sqrt",
    "Tan": "tan",
    "Tanh": "tanh",
}
_BINARY = {
    "Add": "add",
    "And": "logical_and",
    "BitwiseAnd": "bitwise_and",
    "BitwiseOr": "bitwise_or",
    "BitwiseXor": "bitwise_xor",
    "Equal": "equal",
    "Greater": "greater",
    "GreaterOrEqual": "greater_equal",
    "Less": "less",
    "LessOrEqual": "less_equal",
    "Mul": "multiply",
    "Or": "logical_or",
    "Sub": "subtract",
    "Xor": "logical_xor",
}
_OF_ANY_NUMBER = {"Max": "maximum", "Min": "minimum", "Sum": "add"}
_LARGEST_MULTIPLIED_POWER = 4


def _unary(name: str) -> Operator:
    return lambda xp, x: getattr(xp, name)(x)


def _binary(name: str) -> Operator:
    return lambda xp, x, y: getattr(xp, name)(x, y)


def _of_any_number(name: str) -> Operator:
    """Returns an operator that folds any number of inputs with the binary function `name`."""
    return lambda xp, x, *others: functools.reduce(getattr(xp, name), others, x)


def _check_divisor(y: Array) -> None:
    require(y != 0, "it divides an integer by zero")


def _divide(xp: Any, x: Array, y: Array) -> Array:
    if not jnp.issubdtype(x.dtype, jnp.integer):
        return x / y
    _check_divisor(y)
    return (x - xp.fmod(x, y)) // y  # toward zero, as in C


def _power(xp: Any, x: Array, exponent: Array) -> Array:
    """ONNX's Pow: ``x ** exponent`` in the dtype of `x`."""
    # A small constant exponent, such as the 2 in a layer norm, becomes repeated multiplication,
    # which is faster and has a gradient at zero.
    is_known = isinstance(exponent, np.ndarray) and exponent.size == 1 and exponent.ndim <= x.ndim
    if is_known and exponent.item() in range(1, _LARGEST_MULTIPLIED_POWER + 1):
        return x ** int(exponent.item())
    if jnp.issubdtype(x.dtype, jnp.integer) and jnp.issubdtype(exponent.dtype, jnp.integer):
        # NumPy rejects negative integer exponents. Their results truncate to 0, unless |x| is 1.
        powers = xp.power(x, abs(exponent))
        return xp.where((exponent < 0) & (abs(x) != 1), 0, powers).astype(x.dtype)
    return xp.power(x, exponent).astype(x.dtype)


def _modulo(xp: Any, x: Array, y: Array, *, fmod: int = 0) -> Array:
    if jnp.issubdtype(y.dtype, jnp.integer):
        _check_divisor(y)
    return xp.fmod(x, y) if fmod else xp.mod(x, y)


def _is_infinite(xp: Any, x: Array, *, detect_negative: int = 1, detect_positive: int = 1) -> Array:
    return xp.isinf(x) & xp.where(x < 0, bool(detect_negative), bool(detect_positive))


def _clip(xp: Any, x: Array, least: Array = None, most: Array = None) -> Array:
    x = x if least is None else xp.maximum(x, least)
    return x if most is None else xp.minimum(x, most)


def _cast(xp: Any, x: Array, *, to: Dtype, saturate: int = 1, round_mode: str = "up") -> Array:
    """Casts to ONNX's type number `to`; the other attributes concern unsupported 8-bit floats."""
    return x.astype(DTYPES[to] if xp is np else jax.dtypes.canonicalize_dtype(DTYPES[to]))


def _cast_like(
    xp: Any, x: Array, like: Array, *, saturate: int = 1, round_mode: str = "up"
) -> Array:
    return x.astype(like.dtype)  # An array of NumPy stays one.


def _dropout(
    xp: Any, x: Array, ratio: Array = None, training_mode: Static = False, *, seed: int = 0
) -> tuple[Array, Array]:
    """ONNX's Dropout at inference: returns `x` unchanged, and a mask that keeps every element."""
    if training_mode:
        raise ValueError("it is in training mode; export the network for evaluation")
    return x, np.ones(x.shape, bool)


def _gelu(xp: Any, x: Array, *, approximate: Literal["none", "tanh"] = "none") -> Array:
    return jax.nn.gelu(x, approximate=approximate == "tanh")


def _hard_sigmoid(xp: Any, x: Array, *, alpha: float = 0.2, beta: float = 0.5) -> Array:
    return jnp.clip(alpha * x + beta, 0, 1)


def _selu(xp: Any, x: Array, *, alpha: float = 1.67326319, gamma: float = 1.05070102) -> Array:
    return gamma * jax.nn.elu(x, alpha)


OPERATORS: dict[str, Operator] = {
    **{operator: _unary(name) for operator, name in _UNARY.items()},
    **{operator: _binary(name) for operator, name in _BINARY.items()},
    **{operator: _of_any_number(name) for operator, name in _OF_ANY_NUMBER.items()},
    "Cast": _cast,
    "CastLike": _cast_like,
    "Celu": lambda xp, x, *, alpha=1.0: jax.nn.celu(x, alpha),
    "Clip": _clip,
    "Div": _divide,
    "Dropout": _dropout,
    "Elu": lambda xp, x, *, alpha=1.0: jax.nn.elu(x, alpha),
    "Erf": lambda xp, x: jax.lax.erf(x),
    "Gelu": _gelu,
    "HardSigmoid": _hard_sigmoid,
    "HardSwish": lambda xp, x: jax.nn.hard_swish(x),
    "Identity": lambda xp, x: x,
    "IsInf": _is_infinite,
    "LeakyRelu": lambda xp, x, *, alpha=0.01: jax.nn.leaky_relu(x, alpha),
    "Mean": lambda xp, x, *others: sum(others, x) / (1 + len(others)),
    "Mish": lambda xp, x: jax.nn.mish(x),
    "Mod": _modulo,
    "Pow": _power,
    "PRelu": lambda xp, x, slope: xp.where(x < 0, slope * x, x),
    "Relu": lambda xp, x: np.maximum(x, 0) if xp is np else jax.nn.relu(x),
    "Selu": _selu,
    "Sigmoid": lambda xp, x: jax.nn.sigmoid(x),
    "Softplus": lambda xp, x: jax.nn.softplus(x),
    "Softsign": lambda xp, x: jax.nn.soft_sign(x),
    "Swish": lambda xp, x, *, alpha=1.0: x * jax.nn.sigmoid(alpha * x),
    "Where": lambda xp, condition, x, y: xp.where(condition, x, y),
}
