"""CPUs that stand in for an accelerator, by other lowering rules for some of JAX's operations."""

import contextlib
from unittest import mock

import jax
import jax.numpy as jnp
from jax._src.interpreters import mlir

from gossamer.core.jax_tools import accelerators
from gossamer.core.kernels.cpp import calls

PRODUCTS = jax.lax.dot_general_p, jax.lax.conv_general_dilated_p


def like_a_tpu():
    """Products at the default precision round their operands to bfloat16."""

    def round_operand(x, precision):
        is_precise = "HIGHEST" in str(precision)
        return x if is_precise or x.dtype != jnp.float32 else jax.lax.reduce_precision(x, 8, 7)

    return changing_operands(PRODUCTS, round_operand)


def computing_wrongly():
    """Products and transcendental functions read zero for every sixteenth number."""

    def lose_numbers(x, precision):
        is_lost = jnp.arange(x.size).reshape(x.shape) % 16 == 1
        return jnp.where(is_lost, jnp.zeros_like(x), x)

    return changing_operands([*PRODUCTS, jax.lax.exp_p, jax.lax.log1p_p], lose_numbers)


def as_on_a_gpu(*arguments, default=None, **branches):
    return branches.get("cuda", default)(*arguments)


@contextlib.contextmanager
def changing_operands(primitives, change):
    """Programs take a GPU's branches and no native kernel, and these operations other operands."""
    rules = mlir._platform_specific_lowerings["cpu"]

    def replace_rule(primitive):
        original = rules.get(primitive) or mlir._lowerings[primitive]

        def lower(context, *operands, **options):
            lower_change = mlir.lower_fun(
                lambda *arrays: [change(x, options.get("precision")) for x in arrays]
            )
            inner = context.replace(primitive=None, avals_out=context.avals_in)
            return original.rule(context, *lower_change(inner, *operands), **options)

        mlir.register_lowering(primitive, lower, platform="cpu")

    with (
        mock.patch.dict(rules),
        mock.patch.object(calls, "register", return_value=False),
        mock.patch.object(jax.lax, "platform_dependent", as_on_a_gpu),
        mock.patch.object(accelerators, "find_platform", return_value="gpu"),
    ):
        for primitive in primitives:
            replace_rule(primitive)
        jax.clear_caches()
        try:
            yield
        finally:
            jax.clear_caches()
