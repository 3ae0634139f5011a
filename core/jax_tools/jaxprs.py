"""A jaxpr interpreter loop, and helpers that read and rewrite equations.

Two primitives are gossamer's own. `KERNEL_CHOICE` holds two jaxprs that compute the same, "cpu"
with a C++ kernel and "xla" without, and picks one at lowering. `DERIVATIVE_OF` returns its first
operands, and attaches a custom derivative to them. A diagnostic that is `optional` returns the
given fallback if JAX's internals have changed.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import source_info_util
from jax.extend.core import JaxprEqn, Literal, jaxprs_in_params
from jax.interpreters import mlir

from ..guards import diagnostics

# The primitives that call one jaxpr, by what is lost if its equations take their place.
PLAIN_CALLS = frozenset({"jit", "closed_call", "eval_jaxpr"})  # only the shardings of `jit`
CHECKPOINTS = frozenset({"remat2", "remat_opt"})  # what the derivative saves and recomputes
CUSTOM_DERIVATIVES = frozenset({"custom_jvp_call", "custom_vjp_call"})
CUSTOM_VMAP = "custom_vmap_call"
DERIVATIVE_OF = "derivative_of"  # the primitive of `lasting_derivatives`
CALLS = PLAIN_CALLS | CHECKPOINTS | CUSTOM_DERIVATIVES | {CUSTOM_VMAP, DERIVATIVE_OF}
# Their names for that jaxpr.
_BODIES = ("jaxpr", "call_jaxpr", "call", "fwd_jaxpr")
# JAX's primitive, and that of `core.depthwise`, which has the same parameters.
CONVOLUTIONS = "conv_general_dilated", "depthwise_convolution"
CONTROL_FLOW = frozenset({"scan", "while", "cond", "remat2", "shard_map"})  # "remat2": checkpoint
KERNEL_CHOICE = "kernel_choice"  # the primitive of `kernels.choice`
# The scope of a call whose custom derivative equals that of its body. As the default of a choice by
# platform, it also computes the same as the other branches. Those and the rule are only faster.
REFERENCE = "reference_implementation"
WEIGHT_BASIS = "weight_basis"  # the scope of the matmuls that rotate a weight for quantization
WEIGHT_MATRICES = "weight_matrices"  # the scope of the copy that `mark_matrices` makes


def mark_matrices(matrices: jax.Array) -> jax.Array:
    """Returns a copy in a named scope, which marks these as a weight's matrices [..., in, out].

    The copy is visible in the jaxpr, and costs nothing once compiled.
    """
    with jax.named_scope(WEIGHT_MATRICES):
        return jnp.copy(matrices)


def bind(equation: JaxprEqn, operands: Sequence[Any]) -> Sequence[Any]:
    """Evaluates one equation unchanged."""
    options = equation.primitive.get_bind_params(equation.params)
    results = equation.primitive.bind(*operands, **options)
    return results if equation.primitive.multiple_results else [results]


def interpret(
    jaxpr: Any,
    arguments: Sequence[Any],
    rule: Callable[[Any, list[Any]], Sequence[Any]] = bind,
    of_constant: Callable[[Any, Any], Any] = lambda variable, value: value,
) -> list[Any]:
    """Runs the equations of a jaxpr in order, each in its own context, and returns the outputs.

    Args:
        jaxpr: a jaxpr, or a stand-in whose equations are any objects with `invars` and `outvars`.
        arguments: one value per input, of any kind that `rule` accepts, such as arrays or labels.
        rule: a function ``(equation, operands) -> results``.
        of_constant: a function ``(variable, value) -> operand`` for constants and literals.
    """
    values = {
        variable: of_constant(variable, value)
        for variable, value in zip(jaxpr.constvars, jaxpr.consts, strict=True)
    }
    values |= zip(jaxpr.invars, arguments, strict=True)

    def read(variable: Any) -> Any:
        is_literal = isinstance(variable, Literal)
        return of_constant(variable, variable.val) if is_literal else values[variable]

    for equation in jaxpr.eqns:
        # A stand-in for an equation has no source line or scopes to restore.
        is_jax_equation = isinstance(equation, JaxprEqn)
        with context_of(equation) if is_jax_equation else contextlib.nullcontext():
            results = rule(equation, [*map(read, equation.invars)])
        values |= zip(equation.outvars, results, strict=True)
    return [*map(read, jaxpr.outvars)]


@contextlib.contextmanager
def context_of(equation: JaxprEqn) -> Iterator[None]:
    """Gives new operations the named scopes, the source line and the mesh that an equation had.

    Errors and profiles then show the user's own names and lines, and not those of an interpreter.
    """
    source = equation.source_info
    scopes = source_info_util.current_name_stack() + source.name_stack
    with source_info_util.user_context(source.traceback, name_stack=scopes), equation.ctx.manager:
        yield


def walk(jaxpr: Any) -> Iterator[JaxprEqn]:
    """Yields the equations of a jaxpr and of all jaxprs nested in it; a shared jaxpr only once."""
    pending, seen = [jaxpr], set()
    while pending:
        if id(current := pending.pop()) in seen:
            continue
        seen.add(id(current))
        for equation in current.eqns:
            yield equation
            pending.extend(jaxprs_in_params(equation.params))


def rewrite(jaxpr: Any, rule: Callable[[JaxprEqn], JaxprEqn]) -> Any:
    """Applies `rule` to every equation of a jaxpr and of its nested jaxprs, innermost first.

    JAX's own traversal decides which parameters of an equation contain jaxprs.
    """

    def rewrite_parameter(value: Any) -> Any:
        """Rewrites the jaxprs in one parameter of an equation; other values are unchanged."""
        if not list(jaxprs_in_params({"value": value})):
            return value
        if isinstance(value, tuple):  # the branches of `cond`; a named tuple for linear solvers
            make_same_type = getattr(value, "_make", tuple)
            return make_same_type(map(rewrite_parameter, value))
        return rewrite_jaxpr(value)

    @functools.cache  # A function that is called twice is still compiled once.
    def rewrite_jaxpr(jaxpr: Any) -> Any:
        return jaxpr.replace(eqns=list(map(rewrite_equation, jaxpr.eqns)))

    def rewrite_equation(equation: JaxprEqn) -> JaxprEqn:
        parameters = {key: rewrite_parameter(value) for key, value in equation.params.items()}
        return rule(equation.replace(params=parameters))

    return rewrite_jaxpr(jaxpr)


def split_scan(options: dict[str, Any], operands: list[Any]) -> list[list[Any]]:
    """Splits the operands of a scan into its constants, its carry and its scanned inputs."""
    # Among the equation's parameters `options`, JAX's `ft_in` records the three groups as a tree.
    # Its `update` puts our operands at the leaves, and `unpack` separates the groups.
    groups = options["ft_in"].update(operands).unpack()
    return [list(group) for group in groups]


def split_while(options: dict[str, Any], operands: list[Any]) -> list[list[Any]]:
    """Splits a while loop's operands into condition constants, body constants and the carry."""
    body_start = options["cond_nconsts"]
    carry_start = body_start + options["body_nconsts"]
    return [operands[:body_start], operands[body_start:carry_start], operands[carry_start:]]


def called_jaxpr(equation: JaxprEqn) -> Any:
    """Returns the body of an equation that is a mere call, such as one of ``jit``; else None.

    An analysis of a jaxpr can follow values through the body instead of knowing the primitive.
    """
    # A C++ kernel is opaque, so the equivalent XLA branch serves as the body. A choice that
    # declares its batch axes ("batch") needs no analysis, and counts as a single operation.
    if equation.primitive.name == KERNEL_CHOICE and equation.params["batch"] is None:
        return equation.params["xla"]
    # This primitive only attaches a derivative, and returns its first operands.
    if equation.primitive.name == DERIVATIVE_OF:
        return identity_jaxpr(equation)
    if equation.primitive.name not in CALLS:
        return None
    return next(equation.params[key] for key in _BODIES if key in equation.params)


def identity_jaxpr(equation: JaxprEqn) -> Any:
    """Returns a jaxpr with an equation's signature that returns its first operands unchanged."""
    return _trace_first_operands(len(equation.outvars), *(x.aval for x in equation.invars))


@functools.lru_cache(maxsize=1024)  # Layers of one shape share it.
def _trace_first_operands(number: int, *types: Any) -> Any:
    """Returns the jaxpr of a function that returns the first `number` of its operands."""
    return jax.make_jaxpr(lambda *operands: operands[:number])(*types)


def names_an_axis(equation: JaxprEqn) -> bool:
    """Tells whether an equation needs a mapped axis, as collectives and ``axis_index`` do."""
    if equation.primitive.name == "pvary":  # only changes a type
        return False
    axes = equation.params.get("axes") or ()  # Local reductions list positions here.
    return "axis_name" in equation.params or any(isinstance(axis, str) for axis in axes)


def locate(equation: JaxprEqn) -> str:
    """Returns the file, line and function from which an equation comes, outside JAX itself."""
    return Path(source_info_util.summarize(equation.source_info)).name


def comes_from(equation: JaxprEqn, package: ModuleType) -> bool:
    """Tells whether the line that `locate` names belongs to a package."""
    return source_info_util.summarize(equation.source_info).startswith(package.__path__[0])


@diagnostics.optional(True)  # An exportable program has no native kernel and no host callback.
def is_for_export(context: mlir.LoweringRuleContext) -> bool:
    """Whether ``jax.export`` is running this lowering rule; JAX has no public API for that."""
    return context.module_context.lowering_parameters.for_export


def has_cpu_backend() -> bool:
    """Tells whether host callbacks can run: ``JAX_PLATFORMS`` may have left out their backend."""
    return "cpu" in (jax.config.values["jax_platforms"] or "cpu")


@diagnostics.optional(False)
def can_call_host(context: mlir.LoweringRuleContext) -> bool:
    """Tells a lowering rule whether its program may have a host callback.

    JAX refuses one in an export, and when it lowers for another platform than the devices'.
    """
    try:
        backend = context.module_context.get_backend(optional=True)
    except RuntimeError:  # This machine lacks the platform.
        return False
    return has_cpu_backend() and backend is not None and not is_for_export(context)
