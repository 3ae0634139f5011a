"""Weights in quantization-aware training: floats that each forward pass quantizes.

A `Trainable` stands in a tree where a float parameter stood. Its leaves are floats that any
optimizer may change. Its static part is one of two ways to quantize them:

    Recipe    by a quantizer of a policy, whose scales follow the weight or are learned
    Grid      to the levels of a weight that was quantized already, so that it starts at its values

Gains are learned logarithms of factors on a `Grid`'s scales and smoothing; zero changes nothing.
"""

import dataclasses
import functools
import hashlib
import sys
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from ...jax_tools.jaxprs import mark_matrices
from ...kernels.matmul.layout import GROUP, PackedCodes
from ...kernels.matmul.smoothing import factors_of, with_factors
from ..formats._stepped import Stepped
from ..quantizer import Params, Quantizer, round_clip, with_gradients_of
from ..tensor import Quantized, dequantize
from . import constants, convolution_methods, rotation, sharding, weights
from .editions import CURRENT_EDITION, Edition
from .layouts import Layout
from .lora import Adapters
from .stored import (
    MergedAdapter,
    Stored,
    StoredInFormat,
    StoredWithFloats,
    attach_clips,
    find_unused_inputs,
    from_code_basis,
    input_clips,
    show_non_finite,
    to_code_basis,
)

_ARRAYS = "weight", "weight_clips", "input_clips"
# How far the weights of an output may outgrow its levels before these are stretched. Up to there,
# only its largest weights are clipped, and the codes that GPTQ chose for the others stay.
_MAX_OUTGROWTH = 2.0


@dataclasses.dataclass(frozen=True)
class Recipe:
    """How a policy quantizes one weight and its input activations."""

    quantizer: Quantizer
    layout: Layout
    packs: bool  # whether its matmuls use bit-packed values
    convolution: str  # see `Stored`, as for the next three
    activation: Quantizer | None
    site: str
    edition: Edition = CURRENT_EDITION
    balances_inputs: bool = False  # before a rotation; see `rotation`
    rotates: bool = True  # False only under the rules of 0.12.0; see `Plan.read_values`
    adapter: MergedAdapter | None = None  # only while a model is packed
    float_kinds: tuple[
        str, ...
    ] = ()  # it is used in float while it has such values; see `constants`

    def settle(self, weight: jax.Array) -> "Recipe | None":
        """Returns the recipe that packs a weight; None for a buffer, which stays in float."""
        if not self.float_kinds:
            return self
        is_buffer = constants.is_among(weight, self.float_kinds)
        if isinstance(is_buffer, Tracer) or is_buffer:  # A traced one has been seen as a buffer.
            return None
        return dataclasses.replace(self, float_kinds=())

    def merging(self, name: str, adapters: Adapters) -> "Recipe":
        """Returns a copy that records the LoRA adapter merged into the weight `name`, if any."""
        adapter = adapters[name].as_merged(name) if name in adapters else None
        return dataclasses.replace(self, adapter=adapter)

    def round(self, weight: jax.Array, clips: Params, *, for_products: bool = True) -> Stored:
        """Quantizes a weight, differentiably with respect to it and its clipping thresholds.

        Without `for_products`, the result is only dequantized and never multiplied, so it is not
        packed.
        """
        # Only the `Stepped` quantizers of `low_bits` rotate the weight; they have no thresholds.
        if isinstance(self.quantizer, Stepped):
            quantize = functools.partial(
                rotation.round_rotated,
                quantizer=self.quantizer,
                layout=self.layout,
                convolution=self.convolution,
                balances_inputs=self.balances_inputs,
                rotates=self.rotates,
                edition=self.edition,
                packs=for_products,
            )
            stored = sharding.like_weight(quantize, weight)
        else:
            packs = self.packs and for_products
            stored = weights.round_weight(weight, clips, self.quantizer, self.layout, packs)
        stored = dataclasses.replace(
            stored,
            activation=self.activation,
            site=self.site,
            edition=self.edition.in_files,
            adapter=self.adapter,
        )
        if not self.float_kinds:
            return stored
        is_buffer = constants.is_among(weight, self.float_kinds)
        return StoredWithFloats(**vars(stored), floats=jnp.asarray(weight), is_buffer=is_buffer)


class _FixedRows(NamedTuple):
    """The rows of a quantized weight that hold only quantization errors, and are not trained."""

    padding: jax.Array  # [..., padding, out], which fill the last group
    # Those of unused inputs, ``[number, out]``, and their indices. Their factors are so small that
    # the least update would outgrow all other weights.
    unused: jax.Array | None
    indices: tuple[np.ndarray, ...]


class Grid:
    """The fixed quantization levels of a packed weight that is being fine-tuned.

    Its arrays are a thirty-second of the weight. They are static, so that no weight decay moves
    them, and two grids are equal if their contents are.
    """

    def __init__(self, stored: Stored, fixed_rows: _FixedRows):
        """Copies a weight's scales, steps and untrained rows to the host, and hashes them."""
        codes = stored.codes.codes
        self._is_packed = isinstance(codes, PackedCodes)
        steps = codes.unpack_steps() if isinstance(codes, PackedCodes) else None
        # The grid keeps the scales and metadata; `round` computes the values from the float weight.
        without_codes = dataclasses.replace(stored, codes=stored.codes.replace(np.zeros(0)))  # pyright: ignore[reportArgumentType]
        self._arrays = jax.device_get((without_codes, steps, fixed_rows))
        leaves, structure = jax.tree.flatten(self._arrays)
        # `jax.jit` hashes and compares what is static at every call; a digest makes that cheap.
        digest = hashlib.sha256(f"{structure} {self._is_packed}".encode())
        for leaf in leaves:
            digest.update(np.ascontiguousarray(leaf).tobytes())
        self._digest = digest.hexdigest()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Grid) and self._digest == other._digest

    def __hash__(self) -> int:
        return hash(self._digest)

    def __repr__(self) -> str:
        return f"Grid({self._digest[:12]})"

    def round(self, weight: jax.Array, gains: Params) -> Stored:
        """Rounds a weight to the nearest levels, and rescales it by `gains`; both get gradients."""
        # Behind the barrier, XLA does not expand constant steps while it compiles.
        arrays = jax.lax.optimization_barrier(self._arrays)
        quantize = functools.partial(_round_to_grid, packs=self._is_packed)
        return sharding.like_weight(quantize, weight, gains, *arrays)


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Trainable:
    """A float weight that is quantized in each forward pass."""

    weight: jax.Array
    """Floats, in the shape of the original parameter."""
    weight_clips: Params
    """What the weight's quantizer learns: the clips of a `Recipe`, or the gains of a `Grid`."""
    input_clips: Params
    """The learned clips of the activations that multiply it."""
    rounding: Recipe | Grid = dataclasses.field(metadata={"static": True}, repr=False)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the original parameter."""
        return self.weight.shape

    def round(self) -> Stored:
        """Quantizes the weight as it will be deployed; gradients reach all arrays of this node."""
        return attach_clips(self.rounding.round(self.weight, self.weight_clips), self.input_clips)


def is_trainable(node: Any) -> bool:
    """Returns whether a node of a tree is a `Trainable`, for ``is_leaf``."""
    return isinstance(node, Trainable)


def of_stored(stored: Stored, name: str) -> Trainable:
    """Converts a packed weight to a `Trainable` that quantizes back to exactly the same values.

    Each float starts at the center of its quantization bin.
    """
    codes, layout = stored.codes, stored.layout
    has_steps = isinstance(codes.codes, PackedCodes) and codes.codes.steps is not None
    # Without per-group steps, a magnitude beyond the signed range reveals a zero point.
    has_zero_point = codes.max_abs_code > 2 ** (codes.bits - 1) and not has_steps
    if layout is None or has_zero_point:
        raise ValueError(
            f"cannot make {name} trainable, because it was quantized with a zero point or stored "
            "in an older format. Quantize the original float weights again."
        )
    # The indices of the inputs whose weights were all zero; their rows are not trained.
    unused_inputs = ()
    if stored.smoothing is not None:
        is_unused = np.asarray(find_unused_inputs(stored.smoothing))
        unused_inputs = is_unused.nonzero() if is_unused.any() else ()
    weight, fixed_rows = _dequantize(stored, unused_inputs)
    grid = Grid(stored, fixed_rows)
    # Flat, so that no mask for weight decay takes them for matrices.
    gains = {key: x.ravel() for key, x in no_gains(stored).items()}
    return Trainable(weight, gains, input_clips(stored), grid)


def no_gains(stored: Stored) -> Params:
    """Returns all-zero log-scale gains, which leave a weight unchanged; see `apply_gains`."""
    arrays = {"scale": stored.codes.scale}
    if stored.smoothing is not None:
        arrays["smoothing"] = factors_of(stored.smoothing)
    return {name: jnp.zeros(x.shape, jnp.float32) for name, x in arrays.items()}


def apply_gains(stored: Stored, gains: Params) -> Stored:
    """Multiplies a weight's scales by exp(gains["scale"]), and its smoothing factors likewise.

    Fine-tuning learns these logarithms and not the scales themselves, so that one learning rate
    suits scales of any size. The codes do not change.
    """
    codes, smoothing, numbers = stored.codes, stored.smoothing, stored.numbers
    scale_factors = jnp.exp(gains["scale"]).reshape(codes.scale.shape)
    if numbers is not None:
        # The dequantized copy gets the same factors; `dequantize` repeats them for each group.
        numbers = dequantize(Quantized(numbers, scale_factors))
    if smoothing is not None:
        factors = factors_of(smoothing)
        input_gains = gains["smoothing"].reshape(factors.shape)
        input_factors = jnp.exp(_average_over_taps(input_gains, stored))
        smoothing = with_factors(smoothing, factors * input_factors)
        if numbers is not None:
            numbers = numbers * input_factors[..., None]
    scale = codes.scale * scale_factors
    if isinstance(stored, StoredInFormat):
        # Round to scales that the other runtime can store, with straight-through gradients.
        scale = with_gradients_of(stored.quantizer.nearest_scales(scale), scale)
    codes = codes.replace(codes.codes, scale)
    return dataclasses.replace(stored, codes=codes, smoothing=smoothing, numbers=numbers)


def register_with_flax() -> None:
    """Lets `flax.serialization` save and restore trainable weights, if Flax is imported."""
    if serialization := sys.modules.get("flax.serialization"):

        def take_apart(node: Trainable) -> dict[str, Any]:
            return serialization.to_state_dict({name: getattr(node, name) for name in _ARRAYS})

        def restore(node: Trainable, state: dict[str, Any]) -> Trainable:
            arrays = {name: getattr(node, name) for name in _ARRAYS}
            return dataclasses.replace(node, **serialization.from_state_dict(arrays, state))

        serialization.register_serialization_state(Trainable, take_apart, restore, override=True)


def _average_over_taps(gains: jax.Array, stored: Stored) -> jax.Array:
    """Averages gains ``[..., in]`` over the spatial positions (taps) of a convolution kernel.

    The "pixels" method quantizes each input pixel once for all taps, so their gains must agree.
    """
    if stored.convolution != convolution_methods.PIXELS or stored.layout is None:
        return gains
    # [..., taps, channels]
    by_tap = gains.reshape(*gains.shape[:-1], -1, convolution_methods.count_channels(stored.layout))
    return jnp.broadcast_to(by_tap.mean(-2, keepdims=True), by_tap.shape).reshape(gains.shape)


def _grow_scales(scale: jax.Array, weights: jax.Array, top_levels: jax.Array) -> jax.Array:
    """Grows the scales ``[..., 1, out]`` of outputs whose weights have outgrown their range.

    This happens to weights that start at or near zero, as in adapters. Up to twice the range, the
    scale stays and the largest weights are clipped. At three times the range, it grows by 9 / 4.
    From four times on, it covers all weights.

    `weights` are ``[..., in, out]``. `top_levels`, of the same shape, is the largest value that
    each can be quantized to, in units of the scale.
    """
    # The scale at which each output's highest level would just reach its largest weight.
    covering = jnp.abs(weights).max(-2, keepdims=True) / jnp.abs(top_levels).max(-2, keepdims=True)
    outgrowth = covering / scale
    # The second term equals `scale` where `outgrowth` is `_MAX_OUTGROWTH`, so there is no jump.
    stretched = jnp.minimum(covering, covering * outgrowth / _MAX_OUTGROWTH**2)
    return jnp.maximum(scale, stretched)


@jax.jit
def _dequantize(stored: Stored, unused: tuple[np.ndarray, ...]) -> tuple[jax.Array, _FixedRows]:
    """Dequantizes a weight to float32 in the parameter's shape, as the start of fine-tuning.

    Also returns the rows that are not trained, but are needed to get the same codes again, since
    the rotation mixes them with the others: those that pad the input axis to whole groups, and
    those at the indices `unused`, of inputs whose weights were all zero.
    """
    assert stored.layout is not None
    matrices = from_code_basis(dequantize(stored.codes), stored.smoothing, stored.rotation)
    weight_rows, padding_rows = jnp.split(matrices, [stored.layout.matrices[-2]], axis=-2)
    fixed_rows = _FixedRows(padding_rows, matrices[unused] if unused else None, unused)
    return stored.layout.restore(weight_rows).reshape(stored.shape), fixed_rows


@functools.partial(jax.jit, static_argnames="packs")
def _round_to_grid(
    weight: jax.Array,
    gains: Params,
    start: Stored,
    steps: jax.Array | None,
    fixed_rows: _FixedRows,
    packs: bool,
) -> Stored:
    """Quantizes a weight in fine-tuning to the levels of the packed weight that it started from.

    Args:
        weight: the current floats, in the parameter's shape.
        gains: the learned logarithms of factors on the scales and the smoothing.
        start: the original weight without its codes: its scales, smoothing and layout.
        steps: its steps ``[..., in / 32, out]``, if it has any.
        fixed_rows: its untrained rows, which the rotation mixes with those of `weight`.
        packs: whether to bit-pack the result.
    """
    assert start.layout is not None
    # The mark tells optimizers such as Muon which matrices [..., in, out] the parameter holds.
    weight_rows = mark_matrices(start.layout.arrange(weight))
    # Restore the rows that are not trained: the padding, and those of unused inputs.
    matrices = jnp.concatenate([weight_rows, fixed_rows.padding], axis=-2)
    if fixed_rows.unused is not None:
        matrices = matrices.at[fixed_rows.indices].set(fixed_rows.unused)
    # The step of each element's group, [..., in, out].
    step_sizes = jnp.ones_like(matrices) if steps is None else jnp.repeat(steps, GROUP, axis=-2)
    # The range of quantized values: that of the bit width, or the weight's own if it is narrower.
    magnitude, half = start.codes.max_abs_code, 2 ** (start.codes.bits - 1)
    low, high = -min(magnitude, half), min(magnitude, half - 1)

    # Packed codes carry no gradient; `pack_for_training` passes it straight to `matrices`.
    source = jax.lax.stop_gradient(matrices) if packs else matrices
    rotated = to_code_basis(source, start.smoothing, start.rotation)
    scale = start.codes.scale
    # Training can move a rotated weight beyond its levels, so its scales grow with it. A weight
    # that is not rotated (no smoothing) keeps the range that a policy's clips have set.
    if start.smoothing is not None and start.edition.widens_levels:
        scale = _grow_scales(scale, jax.lax.stop_gradient(rotated), high * step_sizes)
    # The distance between two levels is step * scale; `dequantize` broadcasts that product.
    spacings = dequantize(start.codes.replace(step_sizes, scale))
    clipped_get_gradients, errors_train_scale = True, False
    codes = round_clip(rotated, spacings, low, high, clipped_get_gradients, errors_train_scale)
    if isinstance(start, StoredInFormat):  # The levels of 4-bit floats are not evenly spaced.
        codes = with_gradients_of(start.quantizer.nearest_codes(rotated / spacings), codes)
    quantized = show_non_finite(start.codes.replace(codes, scale), rotated)
    stored = dataclasses.replace(start, codes=quantized)
    if packs:
        stored = rotation.pack_for_training(stored, steps, matrices)
    return apply_gains(stored, gains)
