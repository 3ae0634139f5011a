"""Finds the parameters of a function that can be quantized: matrices and embedding tables.

Terms:

    frozen   passed through `stop_gradient`
    Gram     the matrix X^T X of a weight's inputs X, which GPTQ needs
    section  one diagonal block of a Gram matrix that is too large to keep in full
"""

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any

import jax.numpy as jnp

from . import constants, convolution_methods, weights
from .layouts import Layout
from .products import Use
from .survey import Survey
from .views import View

Batch = tuple[Any, ...]  # the inputs of a function

MIN_ELEMENTS = 1024  # of a matrix; with fewer, scales and padding would dominate
_MIN_TABLE_ROWS = 128  # fewer are the biases or gains of stacked layers
_MAX_GRAM_INPUTS = 16_384  # whose Gram matrix takes 1 GB; more inputs are split into sections
# Elements in the sections of one Gram matrix. These 256 MB are about the size of the widest weight
# of Qwen2.5-7B in float32, whose 18,944 inputs then get sections of 2,048.
_MAX_SECTION_ELEMENTS = 2**26
_MIN_SECTION = 128  # inputs; no group of scales and no Hadamard rotation is longer

# Reasons for which a parameter stays in float, as users read them.
SMALL = f"smaller than {MIN_ELEMENTS:,} elements"
UNUSED = "not used in any call to the model"
CONSTANT = "a mask or a sinusoidal table"
FILTER = "frozen and sparse, as a filter bank is"
ADAPTER = "a LoRA adapter matrix"
ROUTER = "a router of experts"
COMPLEX = "complex"
GAIN = "used in an einsum that contracts nothing, like the gain of a normalization"
BEHIND_BARRIER = "passed through `optimization_barrier`, which hides its uses"
CONCATENATED = "concatenated or padded in a way that hides its uses"
_NOT_MULTIPLIED = (
    "not multiplied as it stands in a matmul, but added, scaled, normalized or otherwise "
    "transformed"
)


@dataclasses.dataclass(frozen=True)
class Candidate:
    """A parameter that can be quantized, with the layout that its uses imply."""

    layout: Layout
    is_multiplied: bool  # else it is only looked up
    is_layered: bool = False  # its first axis is one of layers, which matmuls use one by one
    convolution: str = ""  # the method, if all its products are convolutions; see `Stored`

    @property
    def gram_shape(self) -> tuple[int, ...] | None:
        """The shape of its inputs' Gram matrices, ``[matrices, in, in]``; None for a table.

        A wide matrix keeps only the blocks on the diagonal, ``[matrices, sections, size, size]``.
        Its inputs are padded with zeros to fill the last section.
        """
        *stack, inputs, _ = self.layout.matrices
        if not self.is_multiplied:
            return None
        if not self.is_wide:
            return math.prod(stack), inputs, inputs
        # A power of two, so that no group or rotation crosses the end of a section.
        max_size = _MAX_SECTION_ELEMENTS / inputs  # all sections have about inputs * size elements
        size = max(_MIN_SECTION, 2 ** math.floor(math.log2(max_size)))
        return math.prod(stack), math.ceil(inputs / size), size, size

    @property
    def is_wide(self) -> bool:
        """Whether it has too many inputs for one Gram matrix, and so gets GPTQ in sections."""
        return self.layout.matrices[-2] > _MAX_GRAM_INPUTS

    @property
    def working_bytes(self) -> int:
        """The size of the parameter and of its Gram matrices, in float32."""
        return 4 * (math.prod(self.layout.shape) + math.prod(self.gram_shape or (0,)))

    def of_layer(self) -> "Candidate":
        """Returns the candidate for one layer, ``parameter[layer : layer + 1]``."""
        layout = dataclasses.replace(self.layout, shape=(1, *self.layout.shape[1:]))
        return Candidate(layout, self.is_multiplied, convolution=self.convolution)


def find_constants(params: Mapping[str, Any]) -> dict[str, str]:
    """Classifies the large parameters that look like masks, sinusoids or sparse filters."""
    return {
        name: kind for name, x in params.items() if is_large(x) and (kind := constants.classify(x))
    }


def is_large(x: Any) -> bool:
    """Returns whether a parameter is a matrix of floats that is worth quantizing."""
    return (
        len(getattr(x, "shape", ())) > 1
        and x.size >= MIN_ELEMENTS
        and jnp.issubdtype(x.dtype, jnp.floating)
    )


def judge(
    name: str,
    shape: Sequence[int],
    survey: Survey,
    constant: str | None,
    *,
    skips_gains: bool = True,
) -> Candidate | str:
    """Returns a large parameter as a `Candidate`, or the reason why it must stay in float.

    Two kinds qualify: matrices whose matmuls all agree on the input and output axes, and embedding
    tables.

    Args:
        name: the parameter's name in `survey`.
        shape: its shape.
        survey: how the model uses its parameters.
        constant: what its values look like, such as `constants.MASK`; None for a trained weight.
        skips_gains: whether a gain in an einsum that contracts nothing, as in a normalization,
            stays in float. Otherwise it is quantized as matrices of one row.
    """
    if not (uses := survey.uses.get(name)):
        return UNUSED
    matmul_uses = [use for use in uses if use.axes]
    edition = survey.find_edition(name)
    if edition.recognizes_buffers and (reason := _find_buffer_evidence(name, survey, constant)):
        return reason
    if not matmul_uses:
        return _judge_table(name, shape, survey)

    # This holds in all editions: a matrix of one row has a scale for each element, so it is
    # quantized exactly, and floats give the same outputs up to the rounding of that scale.
    if skips_gains and all(map(_contracts_nothing, matmul_uses)):
        return GAIN
    layout = weights.layout_of(shape, uses)
    # `rows` gives a use's input as a matrix, which a grouped convolution does not have.
    if not all(use.rows for use in matmul_uses):
        return "convolved in groups, as in a depthwise convolution"
    # A weight is quantized once, so all its matmuls must agree on its input and output axes.
    if layout is None or not all(layout.find(use.view, use.axes) for use in uses if use.axes):
        return "used in matmuls along conflicting axes, or in slices that are not matrices"
    # Layers are stacked only if the parameter's first axis, unsplit, indexes the matrices.
    has_layers_first = layout.axes.stack[:1] == (0,) and layout.shape[0] == shape[0]
    return Candidate(
        layout,
        is_multiplied=True,
        is_layered=has_layers_first and weights.is_layered(layout, uses),
        convolution=_find_method(layout, uses),
    )


def _judge_table(name: str, shape: Sequence[int], survey: Survey) -> Candidate | str:
    """Returns a parameter without matmuls as an embedding table, or why it must stay in float."""
    uses, edition = survey.uses[name], survey.find_edition(name)
    layout = weights.layout_of(shape, uses)
    if layout is None:
        return find_obstacle(name, survey) or _NOT_MULTIPLIED
    if shape[-2] < _MIN_TABLE_ROWS:
        return f"an embedding table with fewer than {_MIN_TABLE_ROWS} rows"
    # A table that is read as `table[:, ids]` needs scales per column, one set for each token.
    if edition.separates_columns:
        layout = _find_column_layout(shape, uses) or layout
    # Under `jax.jit` a buffer cannot be recognized by its values, but `stop_gradient` reveals it.
    if name in survey.frozen and edition.recognizes_buffers:
        return "a lookup table under `stop_gradient`, which is treated as a constant"
    return Candidate(layout, is_multiplied=False)


def is_filter(name: str, survey: Survey, constant: str | None) -> bool:
    """Tells whether a matrix is frozen and sparse, and so must not be rotated.

    The rotation would fill its zeros with errors of either sign, and no training corrects them.
    """
    is_sparse = constant in (constants.SPARSE, constants.ONE_HOT)
    return is_sparse and name in survey.frozen and survey.find_edition(name).recognizes_filters


def list_float_kinds(name: str, survey: Survey, *, rotates: bool) -> tuple[str, ...]:
    """Lists the kinds of values, such as `constants.MASK`, that keep a candidate in float."""
    return tuple(
        kind
        for kind in (constants.MASK, constants.ONE_HOT, constants.SINES, constants.SPARSE)
        if _find_buffer_evidence(name, survey, kind) or (rotates and is_filter(name, survey, kind))
    )


def find_obstacle(name: str, survey: Survey) -> str | None:
    """Names the barrier or concatenation that may hide a parameter's matmuls.

    Returns None if there is neither, or if the parameter has a visible matmul or lookup.
    """
    if any(use.axes or use.is_looked_up for use in survey.uses.get(name, ())):
        return None
    if name in survey.behind_barrier:
        return BEHIND_BARRIER
    return CONCATENATED if name in survey.concatenated else None


def is_lookup(use: Use) -> bool:
    """Whether a use is an embedding lookup by indices, rather than a slice as of a causal mask."""
    return use.is_looked_up or picks_rows(use.view)


def picks_rows(view: View) -> bool:
    """Tells whether a view reads rows as an embedding lookup does.

    That holds for ``table[ids]`` with an array of indices, and for ``table[i]`` with a traced
    scalar. It does not for ``stack[i]``, which is a whole matrix, or for a static slice.
    """
    if view.picked_axes:  # the axes along which an array of indices varies
        return True
    num_sliced_axes = sum(offsets.any() for offsets in view.offsets)
    return bool(view.picks and num_sliced_axes <= 1)


def _contracts_nothing(use: Use) -> bool:
    """Whether a use is a `dot_general` that sums over no axis, as an elementwise product does."""
    if use.contraction is None:
        return False
    _, summed_axes = use.contraction
    return not summed_axes


def _find_buffer_evidence(name: str, survey: Survey, constant: str | None) -> str | None:
    """Returns why a parameter seems to be a mask or another buffer; None if it is a weight.

    `constant` is what its values look like, such as `constants.MASK`, or None if they look trained.
    """
    uses = survey.uses[name]
    # Sparsity alone is no evidence of a buffer; see `is_filter`.
    has_buffer_values = constant not in (None, constants.SPARSE)
    is_multiplied = any(use.axes for use in uses)
    if is_multiplied:
        # A weight that is initialized as an identity matrix looks one-hot.
        if has_buffer_values and constant != constants.ONE_HOT:
            return "a mask or a sinusoidal table, judging by its values"
        return None
    if has_buffer_values:
        return CONSTANT
    if name in survey.compared:
        return "used in a comparison or as a condition, like a mask"
    if any(map(is_lookup, uses)):  # an embedding table
        return None
    return find_obstacle(name, survey) or _NOT_MULTIPLIED


def _find_column_layout(shape: Sequence[int], uses: Sequence[Use]) -> Layout | None:
    """Returns the layout of a table of which all lookups take columns; else None."""
    layouts = {Layout.of_columns(shape, use.view) for use in uses if is_lookup(use)}
    return layouts.pop() if len(layouts) == 1 else None


def _find_method(layout: Layout, uses: Sequence[Use]) -> str:
    """Returns how to run a weight's convolutions; "" if it has none, or is also used in a matmul.

    The method is the fastest of the quantized "pixels" and "patches", and "float". A weight has
    only one, so it is "float" if its convolutions prefer different methods.
    """
    if any(use.axes and not use.is_convolved for use in uses):
        return ""
    methods = {
        convolution_methods.choose_method(layout, use.view, use.axes) for use in uses if use.axes
    }
    if len(methods) > 1:
        return convolution_methods.FLOAT
    return methods.pop() if methods else ""
