"""Derivatives in float32, whatever precision the loss is written in.

Attribution needs the gradients of single examples, and those of a well-fitted example are tiny. In
float16 they underflow, and in bfloat16 a softmax's p - 1 is zero from p = 0.998 on. Converting the
parameters is not enough, since models cast them back, as flax's layers do to their `dtype`. So the
derivative is traced in the loss's own types, and evaluated with float32 in place of both.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, jaxprs_in_params

from ..jax_tools import jaxprs

# The parameters of primitives that name the dtype of a result.
_DTYPE_PARAMETERS = ("dtype", "new_dtype", "preferred_element_type")
# By prefix: primitives that depend on the bits of their operands, or call foreign code.
_FIXED_TYPES = ("bitcast", "ffi_call", "pure_callback", "io_callback", "dot_product_attention")
# By prefix: primitives whose nested jaxprs may have any types.
_RETRACED = ("scan", "while", "cond", "scatter", "reduce", "select_and_scatter")


def in_float32[Result](function: Callable[..., Result]) -> Callable[..., Result]:
    """Makes a function of pytrees compute and return float32 wherever it has half precision.

    Apply it to a derivative, and not to the loss: custom derivative rules may be dropped.
    """

    def widened(*arguments: Any) -> Result:
        # JAX needs a weak reference to what it traces, which not every callable allows.
        jaxpr, shapes = jax.make_jaxpr(lambda *x: function(*x), return_shape=True)(*arguments)
        return jax.tree.structure(shapes).unflatten(_evaluate(jaxpr, jax.tree.leaves(arguments)))

    return widened


def _evaluate(jaxpr: Any, arguments: Sequence[Any]) -> list[Any]:
    variables = jaxpr.invars
    return jaxprs.interpret(jaxpr, list(map(_widen, variables, arguments)), _bind, _widen)


def _bind(equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
    """Evaluates an equation whose operands in half precision have become float32."""
    name, nested = equation.primitive.name, list(jaxprs_in_params(equation.params))
    equations = [equation, *(inner for jaxpr in nested for inner in jaxprs.walk(jaxpr))]
    if not any(_is_half(x.aval) for each in equations for x in (*each.invars, *each.outvars)):
        return jaxprs.bind(equation, operands)
    if name == "reduce_precision":  # by which `jax.checkpoint` rounds what it saves
        return operands
    if (body := jaxprs.called_jaxpr(equation)) is not None:
        return _evaluate(body, operands)
    if name.startswith(_FIXED_TYPES) or (nested and not name.startswith(_RETRACED)):
        originals = [
            operand.astype(x.aval.dtype) if _is_half(x.aval) else operand  # pyright: ignore
            for x, operand in zip(equation.invars, operands, strict=True)
        ]
        return list(map(_widen, equation.outvars, jaxprs.bind(equation, originals)))
    parameters = {key: _widen_parameter(key, value) for key, value in equation.params.items()}
    return jaxprs.bind(equation.replace(params=parameters), operands)


def _widen_parameter(key: str, value: Any) -> Any:
    """Converts a primitive's parameter that is a dtype, a jaxpr or a tuple of jaxprs."""
    if key in _DTYPE_PARAMETERS and value in (jnp.float16, jnp.bfloat16):
        return jnp.dtype(jnp.float32)
    if not list(jaxprs_in_params({key: value})):
        return value
    if isinstance(value, tuple):  # the branches of `cond`
        return tuple(_widen_parameter(key, branch) for branch in value)
    types = [x.aval for x in value.invars]
    types = [x.update(dtype=jnp.dtype(jnp.float32)) if _is_half(x) else x for x in types]
    traced = jax.make_jaxpr(lambda *arguments: _evaluate(value, arguments))(*types)
    return traced if isinstance(traced, type(value)) else traced.jaxpr


def _widen(variable: Any, value: Any) -> Any:
    return jnp.asarray(value, jnp.float32) if _is_half(variable.aval) else value


def _is_half(array_type: Any) -> bool:
    return getattr(array_type, "dtype", None) in (jnp.float16, jnp.bfloat16)
