"""A scan that computes once, before its loop, what is the same in all steps.

JAX does so only where it differentiates a scan, and so not in the rule of a custom derivative.
XLA's compiler for GPUs leaves such work in the loop.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import JaxprEqn

from . import jaxprs


def hoisting_scan[Carry](
    step: Callable[[Carry, Any], tuple[Carry, Any]], carry: Carry, inputs: Any, **options: Any
) -> tuple[Carry, Any]:
    """`jax.lax.scan` over at least one step, without the loop-invariant equations of `step`."""
    first_input = jax.tree.map(lambda x: x[0], inputs)
    jaxpr, shapes = jax.make_jaxpr(step, return_shape=True)(carry, first_input)
    hoisted: dict[int, Sequence[Any]] = {}

    def run_if_invariant(equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        """None stands for whatever depends on the step's arguments, or has side effects."""
        if equation.effects or any(x is None for x in operands):
            return [None] * len(equation.outvars)
        hoisted[id(equation)] = jaxprs.bind(equation, operands)
        return hoisted[id(equation)]

    def run_the_rest(equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        return hoisted[id(equation)] if id(equation) in hoisted else jaxprs.bind(equation, operands)

    def remaining_step(carry: Carry, x: Any) -> tuple[Carry, Any]:
        results = jaxprs.interpret(jaxpr, jax.tree.leaves((carry, x)), run_the_rest)
        return jax.tree.structure(shapes).unflatten(results)

    jaxprs.interpret(jaxpr, [None] * len(jaxpr.in_avals), run_if_invariant)
    return jax.lax.scan(remaining_step, carry, inputs, **options)
