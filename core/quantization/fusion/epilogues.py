"""Fuses elementwise operations into the native matmul or convolution that precedes them.

    activation((matmul + bias) * factor + residual)

Any of the four may be absent, and reshapes and transposes may come between them. The search ends
at a value that has a second use, since the kernel writes only the last one.

These operations are the kernel's "epilogue", and the bias, factor and residual are its "terms". A
kernel is a C++ routine called through the FFI. A program is a flat list of jaxpr equations and
`Step`s, Python functions that replace several equations. A `Layout` gives each axis of an array
einsum-like labels, which follow it through reshapes and transposes: `labels.regroup` applies a
reshape to a layout, `labels.rearrange` converts an array between two layouts, and `finest` lists
the labels of some axes, with each label that a reshape has split replaced by its parts.
"""

import collections
import math
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np
from jax.extend.core import JaxprEqn

from ...jax_tools.jaxprs import bind
from ...kernels import calls, library
from .._tracing.cpu_rewrites import labels
from .._tracing.cpu_rewrites.inlining import FlatProgram, variables_among
from .._tracing.cpu_rewrites.labels import Layout, finest, shape_of
from .idioms import ACTIVATIONS, Step

_BIAS, _FACTOR, _RESIDUAL = range(3)  # in the order in which the kernel applies them


def fuse_epilogues(program: FlatProgram) -> FlatProgram:
    """Returns the program with one step for each kernel call and its epilogue."""
    users = collections.defaultdict(list)  # positions of equations, by operand
    for position, equation in enumerate(program.eqns):
        for variable in variables_among(equation.invars):
            users[variable].append(position)
    outputs = set(variables_among(program.outvars))
    only_user = {
        x: positions[0]
        for x, positions in users.items()
        if len(positions) == 1 and x not in outputs
    }

    steps = dict(enumerate(program.eqns))
    for position, equation in enumerate(program.eqns):
        # A native kernel is an FFI call, which its `target_name` identifies.
        target = isinstance(equation, JaxprEqn) and equation.params.get("target_name")
        if target in (calls.MULTIPLY, calls.CONVOLUTION):
            _fuse(position, steps, only_user)
    return program._replace(eqns=[*steps.values()])


def _fuse(position: int, steps: dict[int, Any], only_user: Mapping[Any, int]) -> None:
    """Fuses the kernel call at `position` with its following operations, editing `steps`.

    `only_user` maps each variable with a single use to the position of that use.
    """
    call = _FusedCall(steps[position])
    # A sum of two matmuls is fused into the first, so the second may find its user gone.
    while (following := only_user.get(call.result, -1)) in steps and call.absorb(steps[following]):
        del steps[position]
        position = following
    # The fused call replaces the last absorbed operation, where all its operands are available.
    steps[position] = call.as_step()


class _FusedCall:
    """A call of a kernel, with as much of an epilogue as has been found."""

    def __init__(self, call: JaxprEqn):
        """Starts from the FFI equation `call`, with an empty epilogue."""
        self._call = call
        self.result: Any = call.outvars[0]
        *rows, outputs = shape_of(self.result)
        # The kernel writes [rows, outputs]. `_layout` tracks where these two indices lie among the
        # axes of `result`, through reshapes and transposes.
        self._kernel_layout = labels.new_labels(math.prod(rows)), labels.new_labels(outputs)
        self._layout: Any = labels.regroup(self._kernel_layout, shape_of(self.result))
        # The variable and layout of the bias, the factor and the residual, as far as found.
        self._terms: dict[int, tuple[Any, Layout]] = {}
        self._activation = library.NO_ACTIVATION

    def absorb(self, user: JaxprEqn | Step) -> bool:
        """Fuses the operation that consumes the result, if possible; returns whether it did."""
        # The activation comes last in the kernel, so nothing can follow it.
        if self._activation != library.NO_ACTIVATION:
            return False
        # A `Step` is a recognized activation or layer norm; the kernel can apply only activations.
        if isinstance(user, Step):
            if user.function not in ACTIVATIONS:
                return False
            self._activation = ACTIVATIONS[user.function]
        elif user.primitive.name in ("add", "mul"):
            if not self._add_term(user):
                return False
        elif (layout := _layout_after(user, self._layout)) is not None:
            self._layout = layout
        else:
            return False
        self.result = user.outvars[0]
        return True

    def as_step(self) -> Step:
        """Returns the step that computes the result."""
        terms = [variable for variable, _ in self._terms.values()]
        return Step(self._run, [*self._call.invars, *terms], [self.result])

    def _add_term(self, equation: JaxprEqn) -> bool:
        """Fuses an `add` or `mul` as the bias, factor or residual; returns whether it fits one."""
        if shape_of(equation.outvars[0]) != shape_of(self.result):
            return False  # the kernel's result is broadcast
        (term,) = (x for x in equation.invars if x is not self.result)
        layout = labels.layout_of_operand(term, self._layout)
        rows, outputs = self._kernel_layout
        # Each kind of term is known by its primitive, and by the axes along which it varies.
        signatures = {
            _BIAS: ("add", set(finest(outputs))),
            _FACTOR: ("mul", set()),
            _RESIDUAL: ("add", set(finest(rows, outputs))),
        }
        # The kernel's order is fixed, so only kinds after the last fused one are possible.
        for kind in range(max(self._terms, default=-1) + 1, len(signatures)):
            if signatures[kind] == (equation.primitive.name, set(finest(*layout))):
                self._terms[kind] = term, layout
                return True
        return False

    def _run(self, *operands: jax.Array) -> jax.Array:
        """Calls the kernel with its epilogue; `operands` are the kernel's, then the fused terms."""
        num_kernel_operands = len(self._call.invars)
        # The kernel reads an empty array as a missing term, and each term flat, in its own order.
        absent = np.zeros(0, np.float32)
        terms: dict[int, Any] = {_BIAS: absent, _FACTOR: np.ones(1, np.float32), _RESIDUAL: absent}
        for (kind, (_, layout)), x in zip(
            self._terms.items(), operands[num_kernel_operands:], strict=True
        ):
            arranged = labels.rearrange(x, layout, finest(*layout), self._kernel_layout)
            terms[kind] = jax.lax.reshape(arranged, [arranged.size])
        epilogue = []  # see `read_epilogue` of epilogue_call.h
        if self._terms or self._activation != library.NO_ACTIVATION:
            activation = np.array([self._activation], np.int32)
            epilogue = [terms[_BIAS], terms[_RESIDUAL], terms[_FACTOR], activation]
        # The FFI call needs a memory layout for each operand; those of the epilogue are vectors.
        layouts = (*self._call.params["input_layouts"], *[(0,)] * len(epilogue))
        call = self._call.replace(params=self._call.params | {"input_layouts": layouts})
        (y,) = bind(call, [*operands[:num_kernel_operands], *epilogue])
        return labels.rearrange(y, self._kernel_layout, finest(*self._layout), self._layout)


def _layout_after(equation: JaxprEqn, layout: Layout) -> Layout | None:
    """Returns the axis labels after a transpose or reshape; None for any other equation."""
    if equation.primitive.name == "transpose":
        return tuple(layout[axis] for axis in equation.params["permutation"])
    if labels.is_reshape(equation):
        return labels.regroup(layout, shape_of(equation.outvars[0]))
    return None
