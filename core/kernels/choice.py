"""The choice between a native kernel and XLA, which is made when a program is lowered.

A CPU gets the kernel, unless the program is exported by `jax.export`: such a program must run where
gossamer is not installed. Only the lowering knows that, so the choice is a primitive.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.core import eval_jaxpr
from jax.extend.core import JaxprEqn, Primitive
from jax.interpreters import batching, mlir

from ..jaxprs import is_for_export

Branch = Callable[..., Any]


def native_on_cpu(native: Branch, plain: Branch, *arrays: Any, **branches: Branch) -> Any:
    """Calls ``native(*arrays)`` on a CPU, and ``plain`` elsewhere and in exported programs.

    Like the kernels it has no derivative. `branches` serve other platforms, by their names.
    """
    plain = jax.jit(plain)  # so that it is traced once

    def on_cpu(*arrays: Any) -> Any:
        return _bind(*(functools.partial(branch, *arrays) for branch in (native, plain)))

    return jax.lax.platform_dependent(*arrays, cpu=on_cpu, **branches, default=plain)


def native_branch(equation: JaxprEqn) -> Any:
    """Returns such a choice's native jaxpr, whose constants are its first operands; or None."""
    return equation.params["native"] if equation.primitive is _choice else None


def _bind(native: Branch, plain: Branch) -> Any:
    """Binds the primitive, whose operands are what the two functions close over."""
    first = jax.make_jaxpr(native)()
    second, shapes = jax.make_jaxpr(plain, return_shape=True)()
    results = _choice.bind(*first.consts, *second.consts, native=first.jaxpr, plain=second.jaxpr)
    return jax.tree.unflatten(jax.tree.structure(shapes), results)


def _run(*operands: Any, native: Any, plain: Any, is_exported: bool = False) -> list[Any]:
    count = len(operands) - len(plain.constvars)  # the native branch's operands come first
    jaxpr, own = (plain, operands[count:]) if is_exported else (native, operands[:count])
    return eval_jaxpr(jaxpr, own)


def _lower(context: mlir.LoweringRuleContext, *values: Any, **jaxprs: Any) -> Any:
    is_exported = is_for_export(context)
    run = functools.partial(_run, is_exported=is_exported, **jaxprs)
    return mlir.lower_fun(run, multiple_results=True)(context, *values)


def _batch(operands: Any, axes: Any, **jaxprs: Any) -> tuple[list[Any], list[int]]:
    def mapped(is_exported: bool) -> Branch:
        run = functools.partial(_run, is_exported=is_exported, **jaxprs)
        return lambda: jax.vmap(run, tuple(axes))(*operands)

    results = _bind(mapped(is_exported=False), mapped(is_exported=True))
    return results, [0] * len(results)


_choice = Primitive("native_unless_exported")
_choice.multiple_results = True
_choice.def_impl(_run)
_choice.def_abstract_eval(lambda *_, native, plain: [x.aval for x in plain.outvars])
batching.primitive_batchers[_choice] = _batch
mlir.register_lowering(_choice, _lower)
