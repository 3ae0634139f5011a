"""What `_format_rounding` needs to know of a weight's inputs, in the float and the quantized model.

With the inputs X of the quantized model and F of the float model, the error of a matrix W's outputs
is E = (F - X) W. If these outputs are added to a residual stream, E is instead the error of the
whole stream, so that W also corrects what earlier blocks have added to it.
"""

import copy
import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from .._tracing import products, views
from .._tracing.layouts import Layout
from .._tracing.products import Use
from .._tracing.stored import widen
from ..quantizer import positive
from . import _grams
from ._blocks import Block, CutFunction, Stream
from ._graph import Part, Step, Value

# These steps keep the order of a matmul's outputs on their way into the residual stream.
_KEEPING_ORDER = ("add", "reshape", "convert_element_type", *views.IDENTITIES)
# Two rows that differ by more than this share of their squared norm are not the same token's, as
# when a mixture of experts routes differently. They are left out of the refit.
_MAX_DRIFT = 0.5


class Model(NamedTuple):
    """The float or the quantized model, just before a block."""

    streams: Sequence[Stream]  # one for each calibration batch
    weights: Mapping[Part, jax.Array]  # of that block, as floats


class Statistics(NamedTuple):
    """The sums over all calibration batches for one weight."""

    grams: jax.Array  # X^T X, see `Candidate.gram_shape`
    error_moments: jax.Array | None  # X^T E, [1, in, out]; None if the weight is not refitted


def gather(
    cut: CutFunction, number: int, exact: Model, quantized: Model, parts: Sequence[Part]
) -> dict[Part, Statistics]:
    """Gathers the statistics of weights that share their inputs, and advances no stream.

    Args:
        cut: the function.
        number: the number of the block.
        exact: the float model.
        quantized: the quantized model, in which `parts` are still float.
        parts: one group of `_grams.group_by_input`.
    """
    blocks = [*dict.fromkeys(stream.blocks[number] for stream in exact.streams)]
    if not all(_can_refit(cut, blocks, part) for part in parts):
        streams = [*map(copy.copy, quantized.streams)]
        grams = _grams.pass_block(cut, number, streams, quantized.weights, parts)
        return {part: Statistics(gram, None) for part, gram in grams.items()}

    leader, candidate = parts[0], cut.candidates[parts[0]]
    *_, inputs, outputs = candidate.layout.matrices
    residuals = {block: _find_residual(block, leader) for block in blocks}
    is_residual = len(parts) == 1 and None not in residuals.values()
    moment = jnp.zeros((inputs, outputs if is_residual else inputs), jnp.float32)
    sums = _grams.zero_panels(candidate), moment
    for exact_stream, stream in zip(exact.streams, quantized.streams, strict=True):
        block = stream.blocks[number]
        residual = residuals[block] if is_residual else None
        add = _AddSums(str(block.parts.index(leader)), candidate.layout, residual)
        exact_arguments = [exact.weights[part] for part in block.parts], exact_stream.inputs(block)
        quantized_arguments = (
            [quantized.weights[part] for part in block.parts],
            stream.inputs(block),
        )
        sums = cut.run(add, block, sums, exact_arguments, quantized_arguments, donate=True)

    panels, moment = sums
    grams = _grams.join_panels(panels)
    if is_residual:
        return {leader: Statistics(grams, moment[None])}
    return {
        part: Statistics(grams, _multiply(moment, exact.weights[part], cut.candidates[part].layout))
        for part in parts
    }


@dataclasses.dataclass(frozen=True)
class _AddSums:
    """Runs a block of both models on one batch, and adds to X^T X and to the error moment.

    Without a residual stream the moment is X^T (F - X), which all weights with these inputs share.
    """

    name: str  # the weight's place among the block's
    layout: Layout
    residual: Value | None  # the stream, after the weight's outputs were added to it

    def __call__(
        self, block: Block, sums: tuple[_grams.Panels, jax.Array], exact: Any, quantized: Any
    ) -> tuple[_grams.Panels, jax.Array]:
        panels, moment = sums
        exact_rows, exact_stream = self._run(block, *exact)
        rows, stream = self._run(block, *quantized)
        if self.residual is None:
            is_same_token = _squares(exact_rows - rows) <= _MAX_DRIFT * _squares(exact_rows)
            errors = jnp.where(is_same_token, exact_rows - rows, 0)
        else:
            # The next block normalizes the stream, so an error counts relative to its token's size.
            squares = _squares(exact_stream)
            token_weights = jax.lax.rsqrt(positive(squares + 1e-6 * squares.mean()))
            rows, errors = token_weights * rows, token_weights * (exact_stream - stream)
        # Behind the barrier they are computed once, in the layout that a CPU multiplies fastest.
        rows, transposed, errors = jax.lax.optimization_barrier((rows, rows.T, errors))
        moment += jnp.matmul(transposed, errors, precision="highest")
        return _grams.add_lower(panels, 0, rows), moment

    def _run(self, block: Block, weights: list[Any], inputs: list[Any]) -> tuple[jax.Array, Any]:
        """Returns the weight's inputs ``[tokens, in]`` and any residual ``[tokens, out]``."""
        uses: list[Use] = []

        def watch(use: Use, notes: Any) -> Any:
            uses.append(use)
            return notes

        outputs = [] if self.residual is None else [self.residual]
        program = dataclasses.replace(block, outputs=outputs).trace(weights, inputs)
        results, _ = program.run(weights, [inputs], watched=[self.name], watch=watch)
        use = next(use for use in uses if use.axes)
        places = products.places(self.layout, use)
        assert places is not None and use.rows is not None  # noqa: PT018
        _, row_numbers, column_numbers = places
        *_, num_inputs, num_outputs = self.layout.matrices
        rows = use.rows().astype(jnp.float32).reshape(-1, len(row_numbers))
        rows = widen(rows, row_numbers, num_inputs)
        if self.residual is None:
            return rows, None
        stream = results[0].astype(jnp.float32).reshape(len(rows), -1)
        return rows, widen(stream, column_numbers, num_outputs)


def _squares(rows: jax.Array) -> jax.Array:
    return jnp.sum(rows**2, axis=-1, keepdims=True)


@jax.jit(static_argnums=2)
def _multiply(input_moment: jax.Array, parameter: jax.Array, layout: Layout) -> jax.Array:
    """Returns X^T (F - X) W as ``[1, in, out]``."""
    weight = layout.arrange(parameter).reshape(layout.matrices[-2:]).astype(jnp.float32)
    return jnp.matmul(input_moment, weight, precision="highest")[None]


def _list_uses(block: Block, part: Part) -> list[Step]:
    """Lists the operations of a block that apply a weight to activations."""
    return [step for step in block.steps if part in step.weights and step.results[0].is_activation]


def _can_refit(cut: CutFunction, blocks: Sequence[Block], part: Part) -> bool:
    """Tells whether a weight is a single matrix whose only use is one matmul, outside any loop.

    A refit for one use would harm the others, such as the lookups of a tied embedding. A wide
    matrix is not refitted either: each of its sections would undo the same error once more.
    """
    if cut.candidates[part].is_wide:
        return False
    gram_shape = cut.candidates[part].gram_shape
    is_one_matrix = gram_shape is not None and gram_shape[0] == 1
    is_in_one_block = sum(part in parts for parts in cut.block_parts) == 1
    uses = ([step.name for step in _list_uses(block, part)] for block in blocks)
    return is_one_matrix and is_in_one_block and all(names == ["dot_general"] for names in uses)


def _find_residual(block: Block, part: Part) -> Value | None:
    """Returns the output of the residual addition after this weight's matmul, if there is one.

    It follows the matmul's output through additions, reshapes and casts, and takes the last
    addition of two activations.
    """
    (matmul,) = _list_uses(block, part)
    if part not in matmul.operands[1].weights:
        return None  # With the weight on the left, results are ordered by output and not by token.
    # The matmul's output, and the values that contain it element by element.
    derived, size = {matmul.results[0]}, math.prod(matmul.results[0].shape or ())
    residual = None
    for step in block.steps:
        uses_matmul_output = step.name in _KEEPING_ORDER and derived.intersection(step.operands)
        # A result of another size would be a broadcast.
        if uses_matmul_output and math.prod(step.results[0].shape or ()) == size:
            if step.name == "add" and all(operand.is_activation for operand in step.operands):
                residual = step.results[0]
            derived.add(step.results[0])
    return residual
