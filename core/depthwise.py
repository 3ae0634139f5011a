"""Depthwise convolutions, in which each output sees a single channel of the input.

XLA's CPU convolves them group by group, which takes 20 to 100 times as long as their arithmetic.
Here they are a primitive with the parameters of `conv_general_dilated`, so whatever reads a jaxpr
can take them as convolutions. Their form is chosen when a program is lowered:

    on a CPU                       the native kernel of `kernels.depthwise`
    there, if it cannot be used    a sum of shifted copies of the input, one for each tap
    on other platforms             XLA's convolution

`kernel` is the convolution's weight, and a tap is one of its spatial positions; the native kernel
is C++ code. `options` are the parameters of `conv_general_dilated`, and `_in_xla` binds that
primitive. A `form` is one of these implementations.
"""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import eval_jaxpr
from jax.extend.core import JaxprEqn, Primitive
from jax.interpreters import ad, batching, mlir

from .jax_tools.jaxprs import CONVOLUTIONS
from .kernels.choice import can_call_native
from .kernels.depthwise import cpu, xla

_MAX_TAPS = 81  # each is a term of the sum, which makes a larger kernel slow to compile

_in_xla = jax.lax.conv_general_dilated_p.bind


def convolve(x: jax.Array, kernel: jax.Array, **options: Any) -> jax.Array:
    """Computes `jax.lax.conv_general_dilated` with named options; fast if it is depthwise."""
    return _run_specialized(functools.partial(jax.lax.conv_general_dilated, **options), x, kernel)


def bind(x: jax.Array, kernel: jax.Array, options: Any) -> jax.Array:
    """Convolves as `convolve` does, with the parameters that an equation of a jaxpr holds."""
    return _run_specialized(functools.partial(_in_xla, **options), x, kernel)


def specialize(equation: JaxprEqn) -> JaxprEqn:
    """Gives a depthwise convolution in float32 its own primitive; other equations stay."""
    if equation.primitive is not jax.lax.conv_general_dilated_p:
        return equation
    x, kernel = (variable.aval for variable in equation.invars)
    is_supported = _suits(x, kernel, equation.params)
    return equation.replace(primitive=_depthwise) if is_supported else equation


def _run_specialized(function: Callable[..., jax.Array], *arrays: jax.Array) -> jax.Array:
    """Calls a function with its depthwise convolutions replaced by the primitive."""
    traced = jax.make_jaxpr(function)(*arrays)
    jaxpr = traced.jaxpr.replace(eqns=[*map(specialize, traced.eqns)])
    (result,) = eval_jaxpr(jaxpr, traced.consts, *arrays)
    return result


def _suits(x: Any, kernel: Any, options: Any) -> bool:
    """Whether a convolution is depthwise, in float32, and small enough to sum tap by tap.

    A tap is one spatial position of the kernel. `x` and `kernel` are abstract values.
    """
    _, inputs_axis, *tap_axes = options["dimension_numbers"].rhs_spec
    # Only the first axis of `x`, usually the batch, may have a symbolic size.
    sizes = *x.shape[1:], *kernel.shape
    return (
        all(isinstance(size, int) for size in sizes)  # else it may be a symbol
        # Depthwise: several groups of features, each with a single input channel.
        and kernel.shape[inputs_axis] == 1 == options["batch_group_count"]
        and options["feature_group_count"] > 1
        and 0 < math.prod(kernel.shape[axis] for axis in tap_axes) <= _MAX_TAPS
        and x.dtype == kernel.dtype == jnp.float32
        and options["preferred_element_type"] in (None, jnp.float32)
        and not x.sharding.mesh.explicit_axes
    )


def _with_channels_last(
    form: Callable[..., jax.Array], x: jax.Array, kernel: jax.Array, **options: Any
) -> jax.Array:
    """Runs a channels-last implementation `form` on operands with any `dimension_numbers`.

    `form` takes inputs ``[batch, ..., in]`` and a kernel ``[..., out]``.
    """
    # `image_axes` and `result_axes` list the positions of batch, channels and spatial axes.
    image_axes, (outputs_axis, inputs_axis, *tap_axes), result_axes = options["dimension_numbers"]
    x = x.transpose(image_axes[0], *image_axes[2:], image_axes[1])
    # The kernel's input axis has size 1, and is dropped.
    kernel = kernel.transpose(*tap_axes, inputs_axis, outputs_axis).squeeze(-2)
    y = form(x, kernel, options)
    # [batch, ..., out] -> [batch, out, ...] -> the order that was asked for.
    return jnp.moveaxis(y, -1, 1).transpose(np.argsort(result_axes))


def _lower_for_cpu(context: mlir.LoweringRuleContext, *operands: Any, **options: Any) -> Any:
    """Lowers to the native kernel if it can be used, and else to a sum of shifted inputs."""
    arrays = [*context.avals_in, *context.avals_out]
    is_native = can_call_native(context) and cpu.supports(arrays, options)

    def as_sum(x: jax.Array, kernel: jax.Array, options: Any) -> jax.Array:
        # Fused with the padding, whatever computes `x` would run element by element.
        return xla.convolve(jax.lax.optimization_barrier(x), kernel, options)

    form = functools.partial(_with_channels_last, cpu.convolve if is_native else as_sum)
    return mlir.lower_fun(form, multiple_results=False)(context, *operands, **options)


def _run_eagerly(x: jax.Array, kernel: jax.Array, **options: Any) -> jax.Array:
    with jax.disable_jit(False):  # only a lowering chooses the form
        return _run_compiled(x, kernel, tuple(options.items()))


@functools.partial(jax.jit, static_argnums=2)
def _run_compiled(x: jax.Array, kernel: jax.Array, options: Any) -> jax.Array:
    return _depthwise.bind(x, kernel, **dict(options))


def _batch(operands: Any, axes: Any, **options: Any) -> tuple[jax.Array, int]:
    """The `vmap` rule: returns the convolutions of (input, kernel), and their mapped axis, 0.

    `axes` has the mapped axis of each operand, or None if all convolutions share it.
    """
    x_axis, kernel_axis = axes
    in_xla = jax.vmap(functools.partial(_in_xla, **options), (x_axis, kernel_axis))
    # With one kernel for all, only the batch grows, and the convolution stays depthwise.
    if kernel_axis is None:
        return _run_specialized(in_xla, *operands), 0

    # JAX would merge the mapped axis into the channels. On a CPU, the transposes for that take
    # longer than the convolution, so it loops instead.
    def one_by_one(x: jax.Array, kernel: jax.Array) -> jax.Array:
        """Loops over the batched kernels, with one depthwise convolution each."""
        convolve_one = functools.partial(_depthwise.bind, **options)
        kernels = jnp.moveaxis(kernel, kernel_axis, 0)
        if x_axis is None:
            return jax.lax.map(functools.partial(convolve_one, x), kernels)
        inputs = jnp.moveaxis(x, x_axis, 0)
        return jax.lax.map(lambda pair: convolve_one(*pair), (inputs, kernels))

    return jax.lax.platform_dependent(*operands, cpu=one_by_one, default=in_xla), 0


def _transpose(cotangent: Any, x: Any, kernel: Any, **options: Any) -> tuple[Any, Any]:
    """The transpose rule for reverse mode: returns the gradients of (`x`, `kernel`).

    JAX asks for one of them at a time, by passing that operand as an undefined primal, which has
    only a type. The other gradient is None.
    """
    cotangent = ad.instantiate_zeros(cotangent)
    is_for_input = ad.is_undefined_primal(x)
    in_xla = functools.partial(_in_xla, **options)
    as_sum = functools.partial(_with_channels_last, xla.convolve, **options)

    def transpose(form: Callable[..., jax.Array], cotangent: jax.Array) -> jax.Array:
        """Returns the requested gradient, which JAX derives from the implementation `form`."""
        if is_for_input:
            return jax.linear_transpose(lambda x: form(x, kernel), x.aval)(cotangent)[0]
        return jax.linear_transpose(lambda kernel: form(x, kernel), kernel.aval)(cotangent)[0]

    outputs_axis = options["dimension_numbers"].rhs_spec[0]
    input_channels = options["feature_group_count"]
    if is_for_input and kernel.shape[outputs_axis] == input_channels:
        # With one output for each channel, the input's gradient is a depthwise convolution too.
        return _run_specialized(functools.partial(transpose, in_xla), cotangent), None
    gradient = jax.lax.platform_dependent(
        cotangent,
        cpu=functools.partial(transpose, as_sum),
        default=functools.partial(transpose, in_xla),
    )
    return (gradient, None) if is_for_input else (None, gradient)


_depthwise = Primitive(CONVOLUTIONS[1])
_depthwise.def_impl(_run_eagerly)
_depthwise.def_effectful_abstract_eval(jax.lax.conv_general_dilated_p.abstract_eval)
ad.defjvp(
    _depthwise,
    lambda tangent, x, kernel, **options: _depthwise.bind(tangent, kernel, **options),
    lambda tangent, x, kernel, **options: _depthwise.bind(x, tangent, **options),
)
ad.primitive_transposes[_depthwise] = _transpose
batching.primitive_batchers[_depthwise] = _batch
mlir.register_lowering(_depthwise, mlir.lower_fun(_in_xla, multiple_results=False))
mlir.register_lowering(_depthwise, _lower_for_cpu, platform="cpu")
