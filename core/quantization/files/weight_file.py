"""Files of `Stored` weights, other parameters and clips: safetensors with a checksum.

The header has the format, the SHA-256 of everything else, and under "contents" each weight's
metadata in JSON. A weight's tensors are named by its path plus these suffixes:

    .lines      codes of 4 or 8 bits in the native kernels' layout, see `kernels.library.pack`
    .codes      or codes packed as by `integers.pack`: those of convolutions, and narrower ones
    .offsets    with a zero point, the offset of these codes in each block
    .steps, .scale, .smoothing      see `Stored`

Other parameters are stored as they are, in their own dtype.

The kernels read 2- and 3-bit codes with steps as 4-bit lines. Version 2 of the format stores these
lines. Version 3 stores ".codes" and ".steps" instead, and loading rebuilds the lines. Only files
with such a weight get version 3, because a reader of version 2 would ignore the steps.

"Codes" are quantized integer values, and "clips" are clipping thresholds. A `Stored` weight is a
packed weight with its metadata; its `site` is the key of its input's thresholds, and its `edition`
names the release whose quantization rules it follows. "Lines" are the 64-byte rows of
`PackedCodes`. "Steps" are integer multipliers of the codes, one per group of 32 inputs. "Smoothing"
is a factor per input. A block is the set of codes that share a scale.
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
from .._tracing import convolutions
from .._tracing.editions import Edition
from .._tracing.layouts import Axes, Layout
from .._tracing.reader import is_stored
from .._tracing.stored import MergedAdapter, Stored, StoredInFormat
from ..formats._runtime_format import RuntimeFormat
from ..native.packed_codes import PackedCodes
from ..policy import QUANTIZER_KINDS, decode_quantizer, encode_quantizer
from ..tensor import Quantized, pack_leaf
from . import packed_file
from .packed_file import Tensors

FORMAT = "gossamer-quantized-network-2"
_REPACKED_FORMAT = "gossamer-quantized-network-3"
FORMATS = _REPACKED_FORMAT, FORMAT  # all that `read` accepts; errors name the last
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
    has_repacked_weight = any(
        is_stored(leaf) and _is_narrow(leaf.codes) for leaf in contents.leaves.values()
    )
    header = {"format": _REPACKED_FORMAT if has_repacked_weight else FORMAT, "contents": text}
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


def _is_narrow(codes: Quantized) -> bool:
    """Whether 2- or 3-bit values take 4 bits in memory, and so are repacked for the file."""
    packed = codes.codes
    return isinstance(packed, PackedCodes) and packed.steps is not None and codes.bits < packed.bits


def _serialize_weight(stored: Stored) -> tuple[dict[str, Any], dict[str, Any]]:
    """Serializes a quantized weight into JSON metadata, and tensors keyed by their suffixes."""
    quantized, packed = stored.codes, stored.codes.codes
    arrays = {"scale": quantized.scale, "smoothing": stored.smoothing}
    # Three cases: repack 2- and 3-bit values at their true width; store the kernels' lines as they
    # are; or pack any other values at the narrowest width that holds them.
    if isinstance(packed, PackedCodes) and _is_narrow(quantized):
        # On the host the lines have no explicit sharding, which would refuse the unpacking.
        without_steps = PackedCodes(jax.device_get(packed.lines), packed.shape, packed.bits)
        width, values = quantized.bits, np.asarray(without_steps.astype(jnp.int8))
        arrays |= {"codes": integers.pack(values, width), "steps": packed.steps}
    elif isinstance(packed, PackedCodes) and (
        packed.bits == quantized.bits or packed.steps is not None
    ):
        width, arrays = packed.bits, arrays | {"lines": packed.lines, "steps": packed.steps}
    else:
        width = min(bits for bits in integers.BITS if bits >= quantized.bits)
        values = np.asarray(packed.astype(jnp.int8))
        # Codes with a zero point fit their width only after each block's offset is taken off.
        if quantized.max_abs_code > 2 ** (width - 1):
            arrays["offsets"] = _block_min(values, quantized.scale.shape) + np.int8(
                2 ** (width - 1)
            )
            values = values - _spread(arrays["offsets"], values.shape)
        arrays["codes"] = integers.pack(values, width)
    # A user's own quantizer class cannot be restored from JSON, so it and its site are left out.
    has_builtin_quantizer = type(stored.activation) in QUANTIZER_KINDS.values()
    fields = {
        "shape": stored.shape,
        "dtype": np.dtype(stored.dtype).name,
        "layout": stored.layout and (stored.layout.shape, *stored.layout.axes),
        "codes": (quantized.shape, quantized.bits, quantized.max_abs_code, width),
        "packed": isinstance(packed, PackedCodes),
        "activation": encode_quantizer(stored.activation) if has_builtin_quantizer else None,
        "site": stored.site if has_builtin_quantizer or stored.activation is None else "",
        "rotation": stored.rotation,
    }
    # A release that ignores the convolution method multiplies image patches by the same weight,
    # and is only slower.
    if stored.convolution:
        fields["convolution"] = stored.convolution
    if isinstance(stored, StoredInFormat):  # A reader that ignores this still multiplies correctly.
        fields["quantizer"] = encode_quantizer(stored.quantizer)
    if stored.adapter is not None:
        fields["adapter"] = dataclasses.asdict(stored.adapter)
    if stored.edition != UNNAMED_EDITION:
        fields["edition"] = int(stored.edition)
    return fields, {suffix: array for suffix, array in arrays.items() if array is not None}


def _deserialize_weight(fields: dict[str, Any], tensors: Tensors, prefix: str) -> Stored:
    """Undoes `_serialize_weight`, reading the tensors whose names begin with `prefix`."""

    def pop_tensor(suffix: str) -> Any:
        return _pop_to_device(tensors, prefix + suffix) if prefix + suffix in tensors else None

    (*shape,), bits, max_abs_code, width = fields["codes"]
    if f"{prefix}lines" in tensors:
        values = PackedCodes(pop_tensor("lines"), tuple(shape), width, pop_tensor("steps"))
    else:
        values = packed_file.unpack(tensors[f"{prefix}codes"], width, tuple(shape))
        if f"{prefix}offsets" in tensors:
            values = values + _spread(tensors[f"{prefix}offsets"], values.shape)
        if f"{prefix}steps" in tensors:
            # 2- and 3-bit values go back into the 4-bit lines that the kernels read.
            values = dataclasses.replace(PackedCodes.of(values, width), steps=pop_tensor("steps"))
    codes = Quantized(cast(jax.Array, values), pop_tensor("scale"), bits, max_abs_code)
    # The layout's shape, then its stack, input and output axes; empty if there is none.
    layout = [*map(tuple, fields["layout"] or ())]
    if (method := fields.get("convolution", "")) not in ("", *convolutions.METHODS):
        raise ValueError(f"the file header names an unknown convolution method {method!r}")
    stored = Stored(
        pack_leaf(codes) if fields["packed"] else codes.replace(jnp.asarray(values)),
        tuple(fields["shape"]),
        jnp.dtype(fields["dtype"]),
        Layout(layout[0], Axes(*layout[1:])) if layout else None,
        decode_quantizer(fields["activation"]),
        fields["site"],
        pop_tensor("smoothing"),
        fields["rotation"],
        convolution=method,
        edition=Edition(fields.get("edition", UNNAMED_EDITION)),
        adapter=MergedAdapter(**fields["adapter"]) if "adapter" in fields else None,
    )
    quantizer = decode_quantizer(fields.get("quantizer"))
    if isinstance(quantizer, RuntimeFormat):
        return StoredInFormat(**vars(stored), quantizer=quantizer)
    return stored


def _pop_to_device(tensors: Tensors, name: str) -> jax.Array:
    """Pops a tensor and moves it to the device, so that a file is never in memory twice."""
    return jax.block_until_ready(jax.device_put(tensors.pop(name)))


def _block_min(codes: np.ndarray, scale_shape: tuple[int, ...]) -> np.ndarray:
    """Returns the minimum of each block of `codes` that shares a scale."""
    scale_shape = (1,) * (codes.ndim - len(scale_shape)) + scale_shape
    # Split each axis into (blocks, elements per block), and reduce over the latter.
    split = [
        n
        for size, blocks in zip(codes.shape, scale_shape, strict=True)
        for n in (blocks, size // blocks)
    ]
    return codes.reshape(split).min(axis=tuple(range(1, len(split), 2)))


def _spread(offsets: np.ndarray, shape: tuple[int, ...]) -> np.ndarray:
    """Repeats the offset of each block for all its codes."""
    for axis, size in enumerate(shape):
        offsets = np.repeat(offsets, size // offsets.shape[axis], axis)
    return offsets
