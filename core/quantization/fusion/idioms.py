"""Recognizes activations and layer normalizations in float32, and makes each of them one step.

Each is written here as a function. That is traced for the shape at hand, and its equations are
compared with the program's, from the result backward. Any other spelling is left to XLA.

Such a function is an "idiom". A program (`FlatProgram`) is a flat list of jaxpr equations, and
`Producers` maps each of its variables to the equation that computes it.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, Literal

from ...kernels.cpp import library
from ...kernels.layer_norm.cpu import normalize
from .._tracing.cpu_rewrites.inlining import FlatProgram, drop_unused
from .._tracing.cpu_rewrites.labels import Producers
from .cpu_equations import list_equations


class Step(NamedTuple):
    """A Python function that replaces several jaxpr equations, and has an equation's fields."""

    function: Callable[..., jax.Array]
    invars: Sequence[Any]
    outvars: Sequence[Any]
    effects: tuple[()] = ()


def _gelu(x: jax.Array) -> jax.Array:
    """The exact GELU, in the form to which the CPU rewrite `replace_erfc` converts it."""
    return 0.5 * x * (1 - jax.lax.erf(-x * math.sqrt(0.5)))


def _exported_gelu(x: jax.Array) -> jax.Array:
    """The exact GELU, as PyTorch spells it out for ONNX's opsets below 20."""
    return x * (jax.lax.erf(x / np.float32(math.sqrt(2))) + 1) * 0.5


def _layer_norm(x: jax.Array, scale: jax.Array, bias: jax.Array, epsilon: jax.Array) -> jax.Array:
    centered = x - x.mean(-1, keepdims=True)
    variance = jnp.mean(centered**2, -1, keepdims=True)
    return centered * jax.lax.rsqrt(variance + epsilon) * scale + bias


def _exported_layer_norm(
    x: jax.Array, scale: jax.Array, bias: jax.Array, epsilon: jax.Array
) -> jax.Array:
    """Layer normalization, as PyTorch exports it for ONNX's opsets below 17."""
    centered = x - x.mean(-1, keepdims=True)
    variance = jnp.mean(centered**2, -1, keepdims=True)
    return centered / jnp.sqrt(variance + epsilon) * scale + bias


ACTIVATIONS = {
    jax.nn.relu: library.RELU,
    _gelu: library.GELU,
    _exported_gelu: library.GELU,
    jax.nn.silu: library.SILU,
}
_LAYER_NORMS = _layer_norm, _exported_layer_norm
_IDIOMS_BY_LAST_PRIMITIVE = {
    "max": (jax.nn.relu,),
    "mul": (_gelu, _exported_gelu, jax.nn.silu),
    "add": _LAYER_NORMS,
}


def replace_idioms(program: FlatProgram) -> FlatProgram:
    """Replaces each recognized activation or layer norm with one `Step`.

    An intermediate result is still computed if another equation uses it.
    """
    producers = _producers_of(program)
    # A `Step` replaces only the idiom's last equation. The earlier ones then become dead code.
    steps = [_recognize(equation, producers) or equation for equation in program.eqns]
    return program._replace(eqns=drop_unused(steps, program.outvars))


def _recognize(equation: JaxprEqn, producers: Producers) -> Step | None:
    """Returns a `Step` for the activation or layer norm that ends in `equation`, if there is one.

    A `mul`, for example, may be the last operation of the SiLU ``x * sigmoid(x)``.
    """
    for idiom in _IDIOMS_BY_LAST_PRIMITIVE.get(equation.primitive.name, ()):
        result: Any = equation.outvars[0]
        # Only nonempty float32 arrays [..., rows, features] are replaced.
        if result.aval.dtype != jnp.float32 or result.aval.ndim < 2 or not result.aval.size:
            return None
        pattern = _trace(idiom, result.aval.shape)
        if arguments := _match(pattern, result, producers):
            # A layer norm has its own kernel. An activation stays the same function, which
            # `fuse_epilogues` can then merge into the matmul before it.
            function = normalize if idiom in _LAYER_NORMS else idiom
            return Step(function, arguments, [result])
    return None


@functools.lru_cache(maxsize=256)
def _trace(idiom: Callable[..., jax.Array], shape: tuple[int, ...]) -> FlatProgram:
    """Traces an activation or layer norm for an input shape, as the pattern to match."""
    shapes = [shape]
    if idiom in _LAYER_NORMS:
        per_feature = (1,) * (len(shape) - 1) + (shape[-1],)
        shapes += [per_feature, per_feature, ()]  # scale, bias and epsilon
    arguments = [jax.ShapeDtypeStruct(argument_shape, jnp.float32) for argument_shape in shapes]
    return list_equations(jax.make_jaxpr(idiom)(*arguments))


def _match(pattern: FlatProgram, result: Any, producers: Producers) -> list[Any] | None:
    """Tests whether a program computes its variable `result` by the equations of `pattern`.

    Returns the program's variables that stand for the pattern's inputs, or None without a match.
    The pattern ``x * sigmoid(x)`` matches ``c`` in ``b = sigmoid(a); c = a * b``, and gives [a].
    """
    pattern_producers = _producers_of(pattern)
    arguments = {}  # the program's variable for each input of the pattern

    def is_match(wanted: Any, found: Any) -> bool:
        """Whether the program's variable `found` is computed like the pattern's `wanted`."""
        if (wanted.aval.shape, wanted.aval.dtype) != (found.aval.shape, found.aval.dtype):
            return False
        if isinstance(wanted, Literal):
            return isinstance(found, Literal) and np.array_equal(wanted.val, found.val)
        if wanted not in pattern_producers:
            # An input of the pattern matches any variable, but the same one at each of its uses.
            return arguments.setdefault(wanted, found) is found
        if isinstance(found, Literal) or found not in producers:
            return False
        pattern_equation, equation = pattern_producers[wanted], producers[found]
        is_same = (
            pattern_equation.primitive is equation.primitive
            and pattern_equation.params == equation.params
        )
        return is_same and all(map(is_match, pattern_equation.invars, equation.invars))

    if not is_match(pattern.outvars[0], result):
        return None
    return [arguments[variable] for variable in pattern.invars]


def _producers_of(program: FlatProgram) -> Producers:
    return {result: equation for equation in program.eqns for result in equation.outvars}
