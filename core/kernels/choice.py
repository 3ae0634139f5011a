"""The choice between a native kernel and XLA, which is made when a program is lowered.

A CPU gets the kernel, unless the program is exported by `jax.export`: such a program must run where
gossamer is not installed. Only the lowering knows that, so the choice is a primitive.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.extend.core import Primitive
from jax.interpreters import batching, mlir

Branch = Callable[..., jax.Array]


def native_on_cpu(native: Branch, plain: Branch, *arrays: Any, **branches: Branch) -> jax.Array:
    """``native(*arrays)`` on a CPU, and ``plain(*arrays)`` elsewhere and in exported programs.

    Like the kernels it has no derivative. `branches` serve other platforms, by their names.
    """
    plain = jax.jit(plain)  # so that it is traced once

    def on_cpu(*arrays: Any) -> jax.Array:
        return _bind(*(functools.partial(branch, *arrays) for branch in (native, plain)))

    return jax.lax.platform_dependent(*arrays, cpu=on_cpu, **branches, default=plain)


def _bind(native: Callable[[], jax.Array], plain: Callable[[], jax.Array]) -> jax.Array:
    """The primitive, whose operands are what the two functions close over."""
    first, second = (jax.make_jaxpr(function)() for function in (native, plain))
    return _choice.bind(*first.consts, *second.consts, native=first.jaxpr, plain=second.jaxpr)


def _run(*operands: Any, native: Any, plain: Any, is_exported: bool = False) -> jax.Array:
    count = len(operands) - len(plain.constvars)
    jaxpr, own = (plain, operands[count:]) if is_exported else (native, operands[:count])
    return jax.core.eval_jaxpr(jaxpr, own)[0]


def _lower(context: mlir.LoweringRuleContext, *values: Any, **jaxprs: Any) -> Any:
    is_exported = context.module_context.lowering_parameters.for_export
    run = functools.partial(_run, is_exported=is_exported, **jaxprs)
    return mlir.lower_fun(run, multiple_results=False)(context, *values)


def _batch(operands: Any, axes: Any, **jaxprs: Any) -> tuple[jax.Array, int]:
    def mapped(is_exported: bool) -> Callable[[], jax.Array]:
        run = functools.partial(_run, is_exported=is_exported, **jaxprs)
        return lambda: jax.vmap(run, tuple(axes))(*operands)

    return _bind(mapped(is_exported=False), mapped(is_exported=True)), 0


_choice = Primitive("native_unless_exported")
_choice.def_impl(_run)
_choice.def_abstract_eval(lambda *_, native, plain: plain.outvars[0].aval)
batching.primitive_batchers[_choice] = _batch
mlir.register_lowering(_choice, _lower)
