"""Fuses a quantized network's operations into native CPU kernels, for inference only.

A native kernel is a C++ routine that is called through the FFI. A `deployed` function is one that
accepts packed quantized weights. A `Step` replaces several jaxpr equations with a Python function.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax

from ...jax_tools.jaxprs import bind, interpret
from ...kernels.cpp import calls
from .cpu_equations import list_equations
from .epilogues import fuse_epilogues
from .idioms import Step, replace_idioms


def fuse(function: Callable[..., Any]) -> Callable[..., Any]:
    """Rewrites a `deployed` function of arrays, to be compiled as it is for the first device.

    On a CPU the result can be neither differentiated, mapped nor exported. Its numbers differ from
    those of `deployed` as those of two processors do, by the rounding of float32.
    """
    # `register` is False if the native kernels are unavailable.
    if jax.default_backend() != "cpu" or not calls.register():
        return function

    def fused(*arguments: Any) -> Any:
        """Traces `function`, rewrites its jaxpr, and evaluates the result on `arguments`."""
        closed_jaxpr, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
        # Inline all calls, turn activations and layer norms into single steps, and fuse the
        # elementwise operations after each native matmul or convolution into it.
        program = fuse_epilogues(replace_idioms(list_equations(closed_jaxpr)))
        results = interpret(program, jax.tree.leaves(arguments), _run)
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    return fused


def _run(step: Any, operands: list[Any]) -> Sequence[Any]:
    return [step.function(*operands)] if isinstance(step, Step) else bind(step, operands)
