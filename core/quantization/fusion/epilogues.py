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
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax.extend.core import JaxprEqn

from ...jax_tools.jaxprs import bind
from ...kernels.cpp import calls, library
from .._tracing.cpu_rewrites import labels
from .._tracing.cpu_rewrites.inlining import FlatProgram, variables_among
from .._tracing.cpu_rewrites.labels import Layout, finest, shape_of
from .idioms import ACTIVATIONS, Step

_BIAS, _FACTOR, _RESIDUAL = range(3)  # in the order in which the kernel applies them


def fuse_epilogues(program: FlatProgram) -> FlatProgram:
    """Returns the program with one step for each kernel call and its epilogue."""
    only_user = _find_only_users(program)
    steps = dict(enumerate(program.eqns))  # by position, which stays valid when some are deleted
    for position, equation in enumerate(program.eqns):
        # A native kernel is an FFI call, which its `target_name` identifies.
        target = equation.params.get("target_name") if isinstance(equation, JaxprEqn) else None
        if target in (calls.MULTIPLY, calls.CONVOLUTION):
            _fuse(position, steps, only_user)
    return program._replace(eqns=[*steps.values()])


def _find_only_users(program: FlatProgram) -> dict[Any, int]:
    """Maps each variable with exactly one use to the position of the equation that uses it.

    The program's outputs are left out, since they must not disappear inside a fused kernel.
    """
    users = collections.defaultdict(list)
    for position, equation in enumerate(program.eqns):
        for variable in variables_among(equation.invars):
            users[variable].append(position)
    outputs = set(variables_among(program.outvars))
    return {
        variable: positions[0]
        for variable, positions in users.items()
        if len(positions) == 1 and variable not in outputs
    }


def _fuse(position: int, steps: dict[int, Any], only_user: Mapping[Any, int]) -> None:
    """Fuses the kernel call at `position` with its following operations, editing `steps`.

    `steps` holds the program's equations by position, and `only_user` maps each variable with a
    single use to the position of that use. With a matmul at 3, the addition of its bias at 5 and a
    ReLU at 6, the entries 3 and 5 are deleted, and 6 becomes the fused call.
    """
    call = _FusedCall(steps[position])
    while call.result in only_user:
        user_position = only_user[call.result]
        # The sum of two matmuls is fused into the first, so the second may find its user deleted.
        if user_position not in steps or not call.absorb(steps[user_position]):
            break
        del steps[position]
        position = user_position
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
        """Fuses an `add` or `mul` as the bias, factor or residual; returns whether it fits one.

        For a result [rows, outputs], adding a vector [outputs] is a bias, multiplying by a scalar
        is a factor, and adding an array [rows, outputs] is a residual.
        """
        if shape_of(equation.outvars[0]) != shape_of(self.result):
            return False  # The kernel cannot broadcast its result to a larger shape.
        (term,) = (operand for operand in equation.invars if operand is not self.result)
        term_layout = labels.layout_of_operand(term, self._layout)
        rows, outputs = self._kernel_layout
        # Each kind of term is known by its primitive, and by the labels along which it varies.
        signatures = {
            _BIAS: ("add", set(finest(outputs))),
            _FACTOR: ("mul", set()),
            _RESIDUAL: ("add", set(finest(rows, outputs))),
        }
        signature = equation.primitive.name, set(finest(*term_layout))
        # The kernel's order is fixed, so a bias cannot follow a factor, for example.
        last_fused_kind = max(self._terms, default=-1)
        for kind, expected in signatures.items():
            if kind > last_fused_kind and signature == expected:
                self._terms[kind] = term, term_layout
                return True
        return False

    def _run(self, *operands: jax.Array) -> jax.Array:
        """Calls the kernel with its epilogue; `operands` are the kernel's, then the fused terms."""
        num_kernel_operands = len(self._call.invars)
        epilogue = self._make_epilogue_operands(operands[num_kernel_operands:])
        # XLA needs the memory order of each operand of an FFI call; (0,) is that of a vector.
        memory_orders = (*self._call.params["input_layouts"], *[(0,)] * len(epilogue))
        call = self._call.replace(params=self._call.params | {"input_layouts": memory_orders})
        (output,) = bind(call, [*operands[:num_kernel_operands], *epilogue])
        # Apply the absorbed reshapes and transposes to the kernel's [rows, outputs].
        return labels.rearrange(output, self._kernel_layout, finest(*self._layout), self._layout)

    def _make_epilogue_operands(self, arrays: Sequence[jax.Array]) -> list[Any]:
        """Returns the kernel's extra operands: bias, residual, factor and activation, as vectors.

        `arrays` are the values of the fused terms, in the order of `_terms`. The list is empty if
        there is no epilogue. `read_epilogue` in epilogue_call.h reads it.
        """
        if not self._terms and self._activation == library.NO_ACTIVATION:
            return []
        absent = np.zeros(0, np.float32)  # The kernel skips an empty term.
        terms: dict[int, Any] = {_BIAS: absent, _FACTOR: np.ones(1, np.float32), _RESIDUAL: absent}
        for kind, array in zip(self._terms, arrays, strict=True):
            # The term may have followed reshapes and transposes; undo them to get [rows, outputs].
            _, layout = self._terms[kind]
            in_kernel_order = labels.rearrange(array, layout, finest(*layout), self._kernel_layout)
            terms[kind] = jax.lax.reshape(in_kernel_order, [in_kernel_order.size])
        activation = np.array([self._activation], np.int32)
        return [terms[_BIAS], terms[_RESIDUAL], terms[_FACTOR], activation]


def _layout_after(equation: JaxprEqn, layout: Layout) -> Layout | None:
    """Returns the axis labels after a transpose or reshape; None for any other equation."""
    if equation.primitive.name == "transpose":
        return tuple(layout[axis] for axis in equation.params["permutation"])
    if labels.is_reshape(equation):
        return labels.regroup(layout, shape_of(equation.outvars[0]))
    return None
