"""Replaces the attention that a traced function writes out with calls of the native kernel.

The kernel computes ``softmax(where(visible, scale * query @ key.T + bias, fill)) @ value``, into
which any sequence of scales, biases and masks folds. Since hidden keys keep the score that the
function gave them, a query that sees no key gets the function's result too. Derivatives, and
platforms other than the CPU, take the function's own equations.

Terms:

    label       the name of an axis, or of a factor of one, as a letter is in an einsum; `finest`
                expands the labels that reshapes have split, and `labels.count` multiplies their
                sizes
    layout      the labels of each axis of an array
    operand     a jaxpr variable that enters attention, with its layout
    adjustment  a scale, bias or mask applied to the scores before the softmax
    hidden      masked out; `fill` is the score of such a key
"""

import dataclasses
import functools
import operator
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.custom_derivatives import SymbolicZero
from jax.extend.core import JaxprEqn, Literal

from ....jax_tools.jaxprs import context_of
from ....kernels.attention import cpu
from ....kernels.choice import choose
from . import gelu, labels
from .attention_patterns import Attention, Operand, find_attention
from .inlining import FlatProgram, inline_calls, variables_among
from .labels import Labels, Layout, finest

_ARITHMETIC = {
    "mul": operator.mul,
    "div": operator.truediv,
    "add": operator.add,
    "sub": operator.sub,
}


def replace_attention(closed: Any, encloses_attention: Callable[[JaxprEqn], bool]) -> Any:
    """Returns a jaxpr with each attention as one `AttentionStep`; itself if it has none.

    `encloses_attention` tells whether a loop or branch among its equations has any.
    """
    # Attention may span nested calls, so the search runs on one flat list of equations.
    program = inline_calls(closed)
    attentions = find_attention(program)
    if not attentions and not any(map(encloses_attention, program.eqns)):
        return closed
    program = gelu.replace_erfc(program)  # of the feed-forward networks beside attention
    # A step takes the place of its last equation, before which all its operands are computed.
    steps = {id(attention.equations[-1]): AttentionStep(attention) for attention in attentions}
    replaced = {id(equation) for attention in attentions for equation in attention.equations[:-1]}
    kept = [equation for equation in program.eqns if id(equation) not in replaced]
    equations = [steps.get(id(equation), equation) for equation in kept]
    return program._replace(eqns=equations)


class AttentionStep:
    """One recognized attention, which replaces its equations and has `invars` and `outvars`."""

    def __init__(self, attention: Attention):
        """Derives the step's inputs and outputs from the equations that it replaces."""
        self._attention = attention
        equations = attention.equations
        results = {equation.outvars[0] for equation in equations}
        # The step's inputs are the variables that its equations read but do not compute, each once.
        operands = variables_among([x for equation in equations for x in equation.invars])
        self.invars = [x for x in dict.fromkeys(operands) if x not in results]
        self.outvars: list[Any] = equations[-1].outvars
        # The replaced equations as a program of their own, without constants.
        self.original = FlatProgram([], [], self.invars, equations, list(self.outvars))

    def factors(self, operands: Sequence[Any]) -> list[Any]:
        """Returns the queries, keys and values among the operands."""
        factors = self._attention.query, self._attention.key, self._attention.value
        return [self._value_of(factor, operands) for factor in factors]

    def run(self, operands: Sequence[Any], original: Callable[[Any], Sequence[Any]]) -> jax.Array:
        """Computes attention in the native kernel.

        `original` evaluates the replaced equations, for other platforms and for derivatives.
        """

        def plain(*arrays: Any) -> jax.Array:
            return original(arrays)[0]

        def native(*arrays: Any) -> jax.Array:
            call = _KernelCall(self._attention, functools.partial(self._value_of, operands=arrays))
            # The call gets the scopes and the source line of the last equation that it replaces.
            with context_of(self.original.eqns[-1]):
                return call.run().astype(self.outvars[0].aval.dtype)

        @jax.custom_jvp
        def attend(*arrays: Any) -> jax.Array:
            return choose(*arrays, xla=plain, cpu=native)

        attend.defjvp(functools.partial(_jvp, plain), symbolic_zeros=True)
        return attend(*operands)

    def _value_of(self, operand: Operand, operands: Sequence[Any]) -> Any:
        """Returns the array among `operands` that an `Operand` refers to, or its literal value."""
        variable = operand.variable
        is_literal = isinstance(variable, Literal)
        return variable.val if is_literal else operands[self.invars.index(variable)]


class _Terms(NamedTuple):
    """The terms of the scores ``where(visible, scale * query @ key.T + bias, fill)``.

    Each has the shape ``[..., queries, keys]``, or size 1 on an axis along which it is broadcast.
    """

    visible: Any
    scale: Any
    bias: Any
    fill: Any


@dataclasses.dataclass
class _KernelCall:
    """Arranges the operands of attention for the kernel, if possible as they lie in memory."""

    attention: Attention
    value_of: Callable[[Operand], Any]

    def run(self) -> jax.Array:
        """Calls the kernel; returns its float32 result in the original function's layout."""
        attention = self.attention
        self._split_repeated_labels()
        axes, query_labels = self._axes_of_queries()
        head_axes = [axis for axis in axes if axis != query_labels]  # batch and heads

        # `size_labels` run along one query or key, `value_labels` along one value, and `key_labels`
        # along the sequence of keys.
        query_layout = (*axes, attention.size_labels)
        query = self._arrange(attention.query, query_layout, finest(*attention.query.layout))
        key, key_axis = self._arrange_sequence(attention.key, head_axes, attention.size_labels)
        value, value_axis = self._arrange_sequence(
            attention.value, head_axes, attention.value_labels
        )
        scores_layout = (*head_axes, query_labels, attention.key_labels)
        terms, last_mask = self._fold(scores_layout)

        output_layout = (*axes, attention.value_labels)
        output_type = jax.ShapeDtypeStruct(tuple(map(labels.count, output_layout)), jnp.float32)
        query_axis = axes.index(query_labels) - len(output_layout)  # counted from the end
        sequence_axes = query_axis, key_axis, value_axis
        output = cpu.attend_with_terms(
            query, key, value, terms, sequence_axes, output_type, is_shifted=attention.is_shifted
        )
        # The function zeroes the weights of masked keys, so a query that sees none yields zeros.
        if attention.zeroes_hidden:
            sees_keys = jnp.any(last_mask, axis=-1, keepdims=True)
            output = jnp.where(jnp.moveaxis(sees_keys, -2, query_axis), output, 0)
        if attention.zeroes_nan:
            output = _zero_rows_of_nan_weights(output, query_axis, value, value_axis)
        return labels.rearrange(output, output_layout, finest(*output_layout), attention.layout)

    def _split_repeated_labels(self) -> None:
        """Splits, in place, the label of each axis that `jnp.repeat` has made.

        If 2 key heads are repeated for 8 query heads, the heads' label splits into sizes 2 and 4.
        The search for broadcasts does that as a side effect. It must precede any other use of the
        labels, so that all layouts have the same ones.
        """
        operands: list[Operand | None] = [self.attention.key, self.attention.value]
        for adjustment in self.attention.adjustments:
            operands += [adjustment.operand, adjustment.fill]
        for operand in operands:
            if operand is not None:
                self._varying(operand)

    def _axes_of_queries(self) -> tuple[list[Labels], Labels]:
        """Chooses the query's leading axes for the kernel, and which of them indexes its rows.

        Queries that lie in memory as [batch, time, heads, size] give the axes batch, time and
        heads, in that order to avoid a copy. The rows of one matmul must share their keys and
        values, so the row axis is the longest one along which these do not vary. That is usually
        time; in a decoding step of grouped-query attention, it is the heads of a group.
        """
        attention = self.attention
        value_labels = finest(attention.value_labels)
        leading_labels = [label for label in finest(*attention.layout) if label not in value_labels]
        in_memory = self._memory_order(attention.query)
        # Labels that the result has, but the query lacks, come first.
        order = [label for label in leading_labels if label not in in_memory]
        order += [label for label in in_memory if label in leading_labels]
        axes: list[Labels] = [(label,) for label in order]

        head_labels = {*self._varying(attention.key), *self._varying(attention.value)}
        axes_sharing_keys = [(label,) for label in order if label not in head_labels]
        if axes_sharing_keys:
            return axes, max(axes_sharing_keys, key=labels.count)
        single_row: Labels = ()  # an axis without labels has size 1
        return [*axes, single_row], single_row

    def _arrange_sequence(
        self, operand: Operand, head_axes: list[Labels], size_labels: Labels
    ) -> tuple[jax.Array, int]:
        """Arranges keys or values for the kernel, leaving their sequence axis where it lies.

        Keys that lie in memory as [batch, time, heads, size] keep that order, which avoids a copy,
        and their sequence axis is -3.

        Args:
            operand: the keys or the values.
            head_axes: the labels of the batch and head axes, in the query's order.
            size_labels: the labels along one key or value, which form the last axis.

        Returns:
            The array, and its sequence axis as a negative index.
        """
        sequence_labels = finest(self.attention.key_labels)
        in_memory = self._memory_order(operand)
        before_sequence = in_memory[: in_memory.index(sequence_labels[0])]
        # The sequence goes after the last head axis that precedes it in memory.
        position = 0
        for index, axis in enumerate(head_axes):
            if axis[0] in before_sequence:
                position = index + 1
        layout = (*head_axes[:position], sequence_labels, *head_axes[position:], size_labels)
        kept = (*self._varying(operand), *sequence_labels, *size_labels)
        return self._arrange(operand, layout, kept), position - len(layout)

    def _fold(self, layout: Layout) -> tuple[_Terms, Any]:
        """Folds all scales, biases and masks of the scores into the kernel's four terms.

        After each adjustment, the scores are ``where(visible, scale * query @ key.T + bias, fill)``
        again. For example, adding b and then dividing by 8 gives the scale 1 / 8 and the bias
        b / 8. `layout` is that of the scores. Also returns the last mask, which is true for the
        keys that it shows, or None if there is no mask.
        """

        def arrange(operand: Operand) -> Any:
            # A term that varies along any part of the keys' axis must keep all of that axis.
            varying, key_labels = self._varying(operand), finest(self.attention.key_labels)
            along_keys = key_labels if set(key_labels).intersection(varying) else ()
            return self._arrange(operand, layout, (*varying, *along_keys))

        ones = np.ones([1] * len(layout), np.float32)
        visible = np.ones_like(ones, bool)
        scale, bias, fill = ones, np.zeros_like(ones), np.zeros_like(ones)
        last_mask = None
        for adjustment in self.attention.adjustments:
            term = arrange(adjustment.operand)
            follows_mask = last_mask is not None
            if adjustment.fill is None:  # a scale or a bias
                apply = _ARITHMETIC[adjustment.kind]
                if adjustment.kind in ("mul", "div"):
                    scale = apply(scale, term)
                bias = apply(bias, term)
                if follows_mask:  # the scores of hidden keys change too
                    fill = apply(fill, term)
            else:  # a mask, which is true either for the keys to "show" or for those to "hide"
                last_mask = term if adjustment.kind == "show" else ~term
                if follows_mask:
                    visible = visible & last_mask
                    fill = jnp.where(last_mask, fill, arrange(adjustment.fill))
                else:
                    visible, fill = last_mask, arrange(adjustment.fill)
        if self.attention.zeroes_nan and last_mask is None:
            # ONNX exports mask by adding -inf, but the kernel skips only keys that are not visible.
            visible, fill = bias != -np.inf, -np.inf * ones
        return _Terms(visible, scale, bias, fill), last_mask

    def _arrange(self, operand: Operand, layout: Layout, varying: Labels) -> jax.Array:
        """Returns an operand in another layout, as float32 unless it is a mask."""
        x = labels.rearrange(self.value_of(operand), operand.layout, varying, layout)
        return x if x.dtype == jnp.bool_ else jax.lax.convert_element_type(x, jnp.float32)

    def _varying(self, operand: Operand) -> Labels:
        """Returns the axis labels along which an operand varies, rather than being broadcast."""
        producers = self.attention.producers
        return finest(labels.find_varying(operand.variable, operand.layout, producers))

    def _memory_order(self, operand: Operand) -> Labels:
        """Returns an operand's axis labels in their order before any transposes."""
        return labels.find_memory_order(operand.variable, operand.layout, self.attention.producers)


def _zero_rows_of_nan_weights(
    output: jax.Array, query_axis: int, value: jax.Array, value_axis: int
) -> jax.Array:
    """Corrects the kernel's output for a function that replaces NaN attention weights by zero.

    Such weights make a query's whole output NaN, so its first element shows them at little cost.
    NaN that comes from the values must stay. The two axes are those of the sequences.
    """
    has_finite_values = jnp.isfinite(value[..., :1]).all(value_axis)
    has_nan_weights = jnp.isnan(output[..., :1]) & jnp.expand_dims(has_finite_values, query_axis)
    return jnp.where(has_nan_weights, 0, output)


def _jvp(function: Callable[..., Any], primals: Sequence[Any], tangents: Sequence[Any]) -> Any:
    """Like `jax.jvp`, but skips symbolic zero tangents: zero times an infinite mask is NaN."""
    perturbed = [n for n, tangent in enumerate(tangents) if not isinstance(tangent, SymbolicZero)]

    def call_with_perturbed(*arrays: Any) -> Any:
        changed = dict(zip(perturbed, arrays, strict=True))
        return function(*(changed.get(n, primal) for n, primal in enumerate(primals)))

    return jax.jvp(
        call_with_perturbed, [primals[n] for n in perturbed], [tangents[n] for n in perturbed]
    )
