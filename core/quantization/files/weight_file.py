"""Files of `Stored` weights, other parameters and clips: safetensors with a checksum.

The header has the format, the SHA-256 of everything else, and under "contents" each weight's
metadata in JSON. A weight's tensors are named by its path plus these suffixes:

    .lines      codes of 4 or 8 bits in the native kernels' layout, see `kernels.cpp.lines`
    .codes      or codes packed as by `integers.pack`: those of convolutions, and narrower ones
    .offsets    with a zero point, the offset of these codes in each block
    .steps, .scale, .smoothing      see `Stored`
    .is_rotated a flag for each matrix, if only some of a stack are rotated

Other parameters are stored as they are, in their own dtype.

The kernels read 2- and 3-bit codes with steps as 4-bit lines. Version 2 of the format stores these
lines. Version 3 stores ".codes" and ".steps" instead, and loading rebuilds the lines. Only files
with such a weight get version 3, because a reader of version 2 would ignore the steps. For the same
reason, only files with ".is_rotated" get version 4.

A `Stored` weight's `site` is the key of its input's thresholds. "Lines" are the 64-byte rows of
`PackedCodes`.
"""

import dataclasses
import json
import os
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np

from ...files import whole_file
from ...kernels import integers
from ...kernels.matmul.layout import PackedCodes
from ...kernels.matmul.smoothing import SwitchedSmoothing, split
from .._tracing import convolution_methods
from .._tracing.editions import Edition
from .._tracing.layouts import Axes, Layout
from .._tracing.stored import MergedAdapter, Stored, StoredInFormat, is_stored
from ..formats._runtime_format import RuntimeFormat
from ..policy import QUANTIZER_KINDS, decode_quantizer, encode_quantizer
from ..tensor import Quantized, pack_leaf
from . import packed_file
from .packed_file import Tensors

FORMAT = "gossamer-quantized-network-2"
_REPACKED_FORMAT = "gossamer-quantized-network-3"
_SWITCHED_FORMAT = "gossamer-quantized-network-4"
FORMATS = (
    _SWITCHED_FORMAT,
    _REPACKED_FORMAT,
    FORMAT,
)  # `read` names the last in its errors
KIND = "quantized network"
UNNAMED_EDITION = Edition.V0_6  # of weights whose metadata name none


class Contents(NamedTuple):
    """What a file holds."""

    leaves: dict[str, Any]  # arrays and `Stored`, by name
    clips: dict[str, dict[str, Any]]
    notes: dict[str, Any]  # plain values


def write(path: str | os.PathLike[str], contents: Contents) -> None:
    """Writes a file atomically."""
    tensors, weights = {}, {}
    for name, leaf in contents.leaves.items():
        if is_stored(leaf):
            weights[name], arrays = _serialize_weight(leaf)
            tensors |= {f"weights/{name}.{suffix}": array for suffix, array in arrays.items()}
        else:
            tensors[f"params/{name}"] = leaf
    for number, clips in enumerate(contents.clips.values()):
        tensors |= {f"clips/{number}/{name}": clip for name, clip in clips.items()}
    text = json.dumps({"weights": weights, "sites": [*contents.clips], "notes": contents.notes})
    version = _choose_format([*filter(is_stored, contents.leaves.values())])
    header = {"format": version, "contents": text}
    whole_file.write_bytes(path, packed_file.serialize(tensors, header))


def read(path: str | os.PathLike[str], remedy: str) -> Contents:
    """Loads what `write` wrote; raises a ValueError for a missing, foreign or damaged file."""
    header, tensors = packed_file.read_tensors(path, FORMATS, KIND, remedy)

    def pop_with_prefix(prefix: str) -> dict[str, jax.Array]:
        names = [name for name in tensors if name.startswith(prefix)]
        return {name.removeprefix(prefix): _pop_to_device(tensors, name) for name in names}

    with packed_file.refuse_damage(path, KIND):
        # `read_tensors` accepts files without a checksum, but this format always has one.
        if "sha256" not in header:
            raise KeyError("sha256")
        contents = json.loads(header["contents"])
        leaves: dict[str, Any] = pop_with_prefix("params/")
        for name, fields in contents["weights"].items():
            leaves[name] = _deserialize_weight(fields, tensors, f"weights/{name}.")
        clips = {site: pop_with_prefix(f"clips/{n}/") for n, site in enumerate(contents["sites"])}
        return Contents(leaves, clips, contents["notes"])


def _choose_format(weights: list[Stored]) -> str:
    """Returns the oldest version of the format that holds these weights."""
    if any(isinstance(weight.smoothing, SwitchedSmoothing) for weight in weights):
        return _SWITCHED_FORMAT
    return _REPACKED_FORMAT if any(_is_narrow(weight.codes) for weight in weights) else FORMAT


def _is_narrow(codes: Quantized) -> bool:
    """Whether 2- or 3-bit values take 4 bits in memory, and so are repacked for the file."""
    packed = codes.codes
    return isinstance(packed, PackedCodes) and packed.steps is not None and codes.bits < packed.bits


def _serialize_weight(stored: Stored) -> tuple[dict[str, Any], dict[str, Any]]:
    """Serializes a quantized weight into JSON metadata, and tensors keyed by their suffixes."""
    quantized = stored.codes
    width, code_arrays = _serialize_codes(quantized)
    factors, is_rotated = (None, None) if stored.smoothing is None else split(stored.smoothing)
    arrays = {"scale": quantized.scale, "smoothing": factors, "is_rotated": is_rotated}
    arrays |= code_arrays
    # A user's own quantizer class cannot be restored from JSON, so it and its site are left out.
    has_builtin_quantizer = type(stored.activation) in QUANTIZER_KINDS.values()
    fields = {
        "shape": stored.shape,
        "dtype": np.dtype(stored.dtype).name,
        "layout": stored.layout and (stored.layout.shape, *stored.layout.axes),
        "codes": (quantized.shape, quantized.bits, quantized.max_abs_code, width),
        "packed": isinstance(quantized.codes, PackedCodes),
        "activation": encode_quantizer(stored.activation) if has_builtin_quantizer else None,
        "site": stored.site if has_builtin_quantizer or stored.activation is None else "",
        "rotation": stored.rotation,
    }
    # The other fields are optional. Older releases ignore "convolution" and "quantizer", and still
    # multiply correctly.
    if stored.convolution:
        fields["convolution"] = stored.convolution
    if isinstance(stored, StoredInFormat):
        fields["quantizer"] = encode_quantizer(stored.quantizer)
    if stored.adapter is not None:
        fields["adapter"] = dataclasses.asdict(stored.adapter)
    if stored.edition != UNNAMED_EDITION:
        fields["edition"] = int(stored.edition)
    return fields, {suffix: array for suffix, array in arrays.items() if array is not None}


def _serialize_codes(quantized: Quantized) -> tuple[int, dict[str, Any]]:
    """Returns the bit width of a weight's codes in the file, and their tensors by suffix."""
    codes = quantized.codes  # `PackedCodes`, or a plain array
    if isinstance(codes, PackedCodes):
        if _is_narrow(quantized):
            # 2- and 3-bit codes take 4 bits in memory; repack them at their true width. Unpacking
            # fails on explicitly sharded arrays, so it starts from a copy on the host.
            without_steps = PackedCodes(jax.device_get(codes.lines), codes.shape, codes.bits)
            values = np.asarray(without_steps.astype(jnp.int8))
            repacked = integers.pack(values, quantized.bits)
            return quantized.bits, {"codes": repacked, "steps": codes.steps}
        if codes.bits == quantized.bits or codes.steps is not None:
            # The kernels' layout is stored as it is, so loading needs no repacking.
            return codes.bits, {"lines": codes.lines, "steps": codes.steps}

    width = min(bits for bits in integers.BITS if bits >= quantized.bits)
    values = np.asarray(codes.astype(jnp.int8))
    half_range = 2 ** (width - 1)
    if quantized.max_abs_code <= half_range:
        return width, {"codes": integers.pack(values, width)}
    # Asymmetric codes are shifted into the signed range: at 4 bits, a block with codes from -3 to
    # 12 has the offset 5, and is stored as -8 to 7.
    offsets = _block_min(values, quantized.scale.shape) + np.int8(half_range)
    values = values - _spread(offsets, values.shape)
    return width, {"offsets": offsets, "codes": integers.pack(values, width)}


def _deserialize_weight(fields: dict[str, Any], tensors: Tensors, prefix: str) -> Stored:
    """Rebuilds a packed weight from its JSON metadata `fields`; undoes `_serialize_weight`.

    Its tensors are those whose names begin with `prefix`, such as "weights/dense/kernel.".
    """
    codes = _deserialize_codes(fields, tensors, prefix)
    layout = None
    if fields["layout"]:
        layout_shape, *axes = map(tuple, fields["layout"])  # the stack, input and output axes
        layout = Layout(layout_shape, Axes(*axes))
    if (method := fields.get("convolution", "")) not in ("", *convolution_methods.METHODS):
        raise ValueError(f"the file header names an unknown convolution method {method!r}")
    smoothing = _pop_if_present(tensors, f"{prefix}smoothing")
    if (is_rotated := _pop_if_present(tensors, f"{prefix}is_rotated")) is not None:
        smoothing = SwitchedSmoothing(smoothing, is_rotated)
    stored = Stored(
        pack_leaf(codes) if fields["packed"] else codes.replace(jnp.asarray(codes.codes)),
        tuple(fields["shape"]),
        jnp.dtype(fields["dtype"]),
        layout,
        decode_quantizer(fields["activation"]),
        fields["site"],
        smoothing,
        fields["rotation"],
        convolution=method,
        edition=Edition(fields.get("edition", UNNAMED_EDITION)),
        adapter=MergedAdapter(**fields["adapter"]) if "adapter" in fields else None,
    )
    # A weight in another runtime's format, such as Q4_0, also keeps its quantizer, for export.
    quantizer = decode_quantizer(fields.get("quantizer"))
    if isinstance(quantizer, RuntimeFormat):
        return StoredInFormat(**vars(stored), quantizer=quantizer)
    return stored


def _deserialize_codes(fields: dict[str, Any], tensors: Tensors, prefix: str) -> Quantized:
    """Reads one weight's codes and scales from the tensors whose names begin with `prefix`.

    The codes are `PackedCodes` if the file has lines or steps, and otherwise an int8 array.
    """
    shape, bits, max_abs_code, width = fields["codes"]  # `width` is the bit width in the file
    shape = tuple(shape)
    if f"{prefix}lines" in tensors:
        lines = _pop_to_device(tensors, f"{prefix}lines")
        values = PackedCodes(lines, shape, width, _pop_if_present(tensors, f"{prefix}steps"))
    else:
        values = packed_file.unpack(tensors[f"{prefix}codes"], width, shape)
        if f"{prefix}offsets" in tensors:
            values = values + _spread(tensors[f"{prefix}offsets"], values.shape)
        if f"{prefix}steps" in tensors:
            # 2- and 3-bit values go back into the 4-bit lines that the kernels read. The file's
            # steps are in the kernels' layout already, so they bypass `PackedCodes.of`.
            values = PackedCodes.of(values, width)
            values = dataclasses.replace(values, steps=_pop_to_device(tensors, f"{prefix}steps"))
    scale = _pop_if_present(tensors, f"{prefix}scale")
    return Quantized(cast(jax.Array, values), scale, bits, max_abs_code)


def _pop_if_present(tensors: Tensors, name: str) -> Any:
    """Pops a tensor and moves it to the device; returns None if the file has no such tensor."""
    return _pop_to_device(tensors, name) if name in tensors else None


def _pop_to_device(tensors: Tensors, name: str) -> jax.Array:
    """Pops a tensor and moves it to the device, so that a file is never in memory twice."""
    return jax.block_until_ready(jax.device_put(tensors.pop(name)))


def _block_min(codes: np.ndarray, scale_shape: tuple[int, ...]) -> np.ndarray:
    """Returns the minimum of each block of `codes` that shares a scale.

    Codes [64, 10] with scales [2, 10] are reshaped to [2, 32, 10, 1], and give minima [2, 10].
    """
    scale_shape = (1,) * (codes.ndim - len(scale_shape)) + scale_shape
    split_shape = []
    for size, num_blocks in zip(codes.shape, scale_shape, strict=True):
        split_shape += [num_blocks, size // num_blocks]
    axes_within_blocks = tuple(range(1, len(split_shape), 2))
    return codes.reshape(split_shape).min(axis=axes_within_blocks)


def _spread(offsets: np.ndarray, shape: tuple[int, ...]) -> np.ndarray:
    """Repeats the offset of each block for all its codes."""
    for axis, size in enumerate(shape):
        offsets = np.repeat(offsets, size // offsets.shape[axis], axis)
    return offsets
