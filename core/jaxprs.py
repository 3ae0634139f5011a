"""What our interpreters of jaxprs need to know about JAX's own primitives, for all its versions."""

from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

from jax.extend import source_info_util
from jax.extend.core import JaxprEqn
from jax.interpreters import mlir

# Primitives that only call a jaxpr once nothing differentiates them, and their names for it.
_CALLS = {
    *("jit", "closed_call", "eval_jaxpr", "remat2", "remat_opt"),
    *("custom_jvp_call", "custom_vjp_call", "custom_vmap_call"),
}
_BODIES = ("jaxpr", "call_jaxpr", "call", "fwd_jaxpr")
KERNEL_CHOICE = "native_or_plain"  # the primitive of `kernels.choice`
WEIGHT_BASIS = "weight_basis"  # the scope of the products that rotate a weight for its rounding


def bind(equation: JaxprEqn, operands: Sequence[Any]) -> Sequence[Any]:
    """Evaluates one equation unchanged."""
    options = equation.primitive.get_bind_params(equation.params)
    results = equation.primitive.bind(*operands, **options)
    return results if equation.primitive.multiple_results else [results]


def split_scan(options: dict[str, Any], operands: list[Any]) -> list[list[Any]]:
    """Parts the operands of a scan into its constants, its carry and its scanned inputs."""
    if "ft_in" in options:  # jax from 0.11 on
        return [*map(list, options["ft_in"].update(operands).unpack())]
    first, last = options["num_consts"], options["num_consts"] + options["num_carry"]
    return [operands[:first], operands[first:last], operands[last:]]


def split_while(options: dict[str, Any], operands: list[Any]) -> list[list[Any]]:
    """Parts the operands of a while loop: constants of its condition and body, and the carry."""
    first, last = options["cond_nconsts"], options["cond_nconsts"] + options["body_nconsts"]
    return [operands[:first], operands[first:last], operands[last:]]


def called_jaxpr(equation: JaxprEqn) -> Any:
    """Returns the body of an equation that is a mere call, such as one of ``jit``; else None."""
    if equation.primitive.name == KERNEL_CHOICE and equation.params["batch"] is None:
        return equation.params["plain"]  # whose equations, unlike a kernel, show where examples go
    if equation.primitive.name not in _CALLS:
        return None
    return next(equation.params[key] for key in _BODIES if key in equation.params)


def open_jaxpr(jaxpr: Any) -> tuple[Any, list[Any]]:
    """Returns a jaxpr, closed or not, and the values of its constants."""
    return getattr(jaxpr, "jaxpr", jaxpr), list(getattr(jaxpr, "consts", ()))


def locate(equation: JaxprEqn) -> str:
    """Returns the file, line and function from which an equation comes, outside JAX itself."""
    return Path(source_info_util.summarize(equation.source_info)).name


def comes_from(equation: JaxprEqn, package: ModuleType) -> bool:
    """Tells whether the line that `locate` names belongs to a package."""
    return source_info_util.summarize(equation.source_info).startswith(package.__path__[0])


def is_for_export(context: mlir.LoweringRuleContext) -> bool:
    """Tells a lowering rule whether ``jax.export`` calls it, for which JAX has no public way."""
    return context.module_context.lowering_parameters.for_export
