"""Packed parameters without JAX: loads the named tensors of a file, and dequantizes them.

`packing` describes the file, and `integers` the bit layout. The header's "sha256" covers everything
else in the file; files of releases up to 0.2.0 have none. safetensors limits a header to 100 MB, so
a very long entry is stored as the tensor ``__header__/NAME``, compressed. Readers move it back.

`Tensors` are the arrays of a safetensors file, by name. A `Table` has the storage bit width
("width") and shape of each quantized tensor. In error messages, `kind` names what the file should
hold, and `remedy` is advice to the user.
"""

import contextlib
import hashlib
import json
import math
import os
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save

from ...files import whole_file

Tensors = dict[str, np.ndarray]
Table = dict[str, dict[str, Any]]

_CHUNK_BYTES = 2**26  # reading this much takes four times as long as opening a large file
_MAX_ENTRY = 2**24  # characters; two such entries fit a header, even if escapes double them
_MOVED = "__header__"  # the entry that lists the longer ones, and the prefix of their tensors


def read_tensors(
    path: str | os.PathLike, formats: Sequence[str], kind: str, remedy: str
) -> tuple[dict[str, str], Tensors]:
    """The header and the named tensors of a file; see `packing.read`."""
    try:
        header, tensors = _read_in_chunks(path)
    except FileNotFoundError as error:
        raise ValueError(f"{os.fspath(path)}: there is no such file; {remedy}.") from error
    # `AttributeError` comes from bad dtypes.
    except (OSError, SafetensorError, TypeError, AttributeError, zlib.error) as error:
        raise ValueError(
            f"{os.fspath(path)}: not a packed {kind} file, because it cannot be read in "
            f"safetensors format ({whole_file.reason(error):.200}). Check the path, or download or "
            "copy the file again."
        ) from error
    if header.get("format") not in formats:
        raise ValueError(
            f"{os.fspath(path)}: the file has format {header.get('format')!r:.80}, expected "
            f"{formats[-1]!r}; {remedy}."
        )
    if "sha256" in header and header["sha256"] != checksum(header, tensors):
        raise ValueError(
            f"{os.fspath(path)}: a damaged {kind} file (its checksum differs from the one saved in "
            "its header); download or copy it again."
        )
    return header, tensors


def _read_in_chunks(path: str | os.PathLike) -> tuple[dict[str, str], Tensors]:
    """Reads a file's header and tensors, reopening it every 64 MB to release its mapped pages."""
    with safe_open(path, framework="numpy") as file:
        header, names = join_header(file), list(file.keys())
        names = [name for name in names if not name.startswith(f"{_MOVED}/")]
    tensors: Tensors = {}
    while len(tensors) < len(names):
        with safe_open(path, framework="numpy") as file:
            bytes_read = 0
            while len(tensors) < len(names) and bytes_read < _CHUNK_BYTES:
                name = names[len(tensors)]
                tensors[name] = file.get_tensor(name)
                bytes_read += tensors[name].nbytes
    return header, tensors


@contextlib.contextmanager
def refuse_damage(path: str | os.PathLike, kind: str) -> Iterator[None]:
    """Turns any error from a header that does not match its tensors into a ValueError."""
    try:
        yield
    except Exception as error:
        reason = f"{error} is missing" if isinstance(error, KeyError) else str(error).rstrip(".")
        raise ValueError(
            f"{os.fspath(path)}: a damaged {kind} file ({' '.join(reason.split()):.200}); "
            "download or copy it again."
        ) from error


def read_format(path: str | os.PathLike) -> str | None:
    """The format in a packed file's header; None for any other file."""
    try:
        with safe_open(path, framework="numpy") as file:
            return (file.metadata() or {}).get("format")
    except (OSError, SafetensorError):
        return None


def read_header(path: str | os.PathLike) -> dict[str, str]:
    """The header of a packed file, without its tensors; empty for any other file."""
    try:
        with safe_open(path, framework="numpy") as file:
            return join_header(file)
    except (OSError, SafetensorError, zlib.error):
        return {}


def join_header(file: Any) -> dict[str, str]:
    """Returns the header of an open safetensors file, with the entries that tensors hold."""
    header = file.metadata() or {}
    for name in header.pop(_MOVED, "").split():
        header[name] = zlib.decompress(file.get_tensor(f"{_MOVED}/{name}").tobytes()).decode()
    return header


class Coded(NamedTuple):
    """A quantized weight ``[..., in, out]``, as unpacked integers and their scales."""

    codes: np.ndarray  # int8
    scale: np.ndarray  # float32, broadcastable, or one for each group of inputs
    bits: int

    @property
    def numbers(self) -> np.ndarray:
        """The dequantized weight, float32."""
        scale = self.scale
        if scale.ndim > 1:
            scale = np.repeat(scale, self.codes.shape[-2] // scale.shape[-2], axis=-2)
        return self.codes * scale

    def matrix(self, index: int) -> "Coded":
        """One matrix of a stack ``[number, in, out]``."""
        scale = self.scale
        if scale.ndim == self.codes.ndim:  # one for each matrix, or one for all
            scale = scale[index if len(scale) > 1 else 0]
        return Coded(self.codes[index], scale, self.bits)


def decode(tensors: Tensors, table: Table) -> dict[str, np.ndarray | Coded]:
    """Tensors by name: `Coded` for those that `table` lists, float32 for the others."""
    decoded: dict[str, np.ndarray | Coded] = {
        name: tensor.astype(np.float32)
        for name, tensor in tensors.items()
        if name.removesuffix(".codes").removesuffix(".scale") not in table
    }
    for name, fields in table.items():
        codes = unpack(tensors[f"{name}.codes"], fields["width"], tuple(fields["shape"]))
        scale = tensors[f"{name}.scale"]
        if not _scale_fits(scale.shape, codes.shape):
            raise ValueError(
                f"{name} has shape {codes.shape}, which is incompatible with the shape "
                f"{scale.shape} of its quantization scale"
            )
        decoded[name] = Coded(codes, scale, fields["width"])
    return decoded


def _scale_fits(scale_shape: tuple[int, ...], codes_shape: tuple[int, ...]) -> bool:
    """Whether, along each axis, the scales split the codes into groups of equal size.

    Axes are aligned from the last, as in broadcasting. Scales [2, 10] fit codes [64, 10], and
    scales [3, 10] do not.
    """
    if len(scale_shape) > len(codes_shape):
        return False
    sizes = zip(reversed(codes_shape), reversed(scale_shape), strict=False)
    return all(num_scales > 0 and num_codes % num_scales == 0 for num_codes, num_scales in sizes)


def unpack(packed: np.ndarray, bits: int, shape: tuple[int, ...]) -> np.ndarray:
    """Unpacks int8 codes ``[..., in, out]`` of width `bits`; undoes `integers.pack`.

    The codes of each output column are signed integers in a stream of bits, lowest bits first, that
    runs down the rows of `packed`. At 4 bits, the byte 0xF1 holds 1 and then -1.

    Example:
        >>> from gossamer.core.quantization.files.packed_file import unpack
        >>> unpack(np.array([[241], [7]], np.uint8), bits=4, shape=(3, 1)).ravel().tolist()
        [1, -1, 7]
    """
    *leading, inputs, outputs = shape
    codes_per_group = 8 // math.gcd(8, bits)  # codes that fill whole bytes
    padded_inputs = inputs + -inputs % codes_per_group
    byte_rows = padded_inputs * bits // 8
    if packed.dtype != np.uint8 or packed.shape != (*leading, byte_rows, outputs):
        raise ValueError(
            f"`packed` must be a uint8 array of shape {(*leading, byte_rows, outputs)} to hold "
            f"{bits}-bit values of shape {shape}, got {packed.dtype} {packed.shape}."
        )
    # Both cases move each code to the top of a byte of its own.
    spare_bits = 8 - bits
    if 8 % bits == 0:  # No code crosses a byte, so shifts suffice, which are many times as fast.
        shifts = range(spare_bits, -1, -bits)  # 4 and 0 for 4-bit codes
        by_byte = np.stack([packed << shift for shift in shifts], axis=-2)
        top_aligned = by_byte.reshape(*leading, -1, outputs)[..., :inputs, :]
    else:
        bit_stream = np.unpackbits(packed, axis=-2, bitorder="little")[..., : inputs * bits, :]
        bits_by_code = bit_stream.reshape(*leading, inputs, bits, outputs)
        unsigned = np.packbits(bits_by_code, axis=-2, bitorder="little").reshape(shape)
        top_aligned = unsigned << spare_bits
    # The arithmetic shift back extends the sign.
    return top_aligned.view(np.int8) >> spare_bits


def serialize(tensors: Tensors, header: Mapping[str, str]) -> bytes:
    """The bytes of a file, with its checksum."""
    tensors = {name: np.asarray(x, order="C") for name, x in tensors.items()}  # strides are ignored
    entries = {**header, "sha256": checksum(header, tensors)}
    if long_names := [name for name, text in header.items() if len(text) > _MAX_ENTRY]:
        entries[_MOVED] = " ".join(long_names)
        for name in long_names:
            compressed = zlib.compress(entries.pop(name).encode(), level=1)
            tensors[f"{_MOVED}/{name}"] = np.frombuffer(compressed, np.uint8)
    return save(tensors, entries)


def checksum(header: Mapping[str, str], tensors: Tensors) -> str:
    """The SHA-256 of a file's tensors, and of its header without the checksum itself."""
    entries = {name: text for name, text in header.items() if name != "sha256"}
    # A file of `weight_file` has all its metadata in the entry "contents", which is hashed alone.
    metadata = entries.get("contents", json.dumps(entries, sort_keys=True))
    digest = hashlib.sha256(metadata.encode())
    for name, tensor in sorted(tensors.items()):
        digest.update(f"{name} {tensor.dtype.name} {tensor.shape}".encode())
        digest.update(tensor.reshape(-1).view(np.uint8).data)
    return digest.hexdigest()


def check_shapes(
    found: Mapping[str, tuple[int, ...]], expected: Iterable[tuple[str, tuple[int, ...]]]
) -> None:
    """Raises unless the shapes `found` in a file are the `expected` ones, name by name.

    `expected` is read lazily, since a damaged header may imply any number of arrays.
    """
    unchecked = dict(found)
    for name, shape in expected:
        # A missing array raises a KeyError, which `refuse_damage` reports.
        if (actual := unchecked.pop(name)) != shape:
            raise ValueError(f"{name} has shape {actual}, but the file header implies {shape}")
    if unchecked:
        raise ValueError(f"the file contains an unexpected array, {min(unchecked)}")
