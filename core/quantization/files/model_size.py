"""Model size: the bytes of every tensor of a quantized tree, against float32.

A `Quantized` tensor holds codes and their float scales; `max_abs_code` bounds the magnitude of its
codes.
"""

import functools
import math
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp

from ...files import text_table
from ...jax_tools.trees import named_leaves
from ...kernels import integers
from ..policy import is_quantized
from ..tensor import FLOAT, Quantized

Shape = tuple[int, ...]


@dataclass(frozen=True)
class StoredTensor:
    """The bytes of a tensor, as float32 and as packed codes with float32 scales."""

    path: str
    shape: Shape
    bits: int
    """Of each packed code, 32 in float."""
    float_bytes: int
    packed_bytes: int


@dataclass(frozen=True)
class Compression:
    """The bytes of a tree, as float32 and as packed codes with float32 scales."""

    tensors: tuple[StoredTensor, ...]
    float_bytes: int
    packed_bytes: int
    ratio: float
    """The compression ratio, ``float_bytes / packed_bytes``."""


def compression_report(codes_tree: Any) -> Compression:
    """The bytes of each tensor of a tree of codes, packed as by `integers.pack`.

    Bit widths are rounded up to 2, 3, 4 or 8. Scales and float tensors take 4 bytes per element.
    """
    leaves = named_leaves(codes_tree, is_leaf=is_quantized)
    tensors = tuple(_stored(path, leaf) for path, leaf in leaves)
    float_bytes = sum(tensor.float_bytes for tensor in tensors)
    packed_bytes = sum(tensor.packed_bytes for tensor in tensors)
    return Compression(tensors, float_bytes, packed_bytes, float_bytes / max(packed_bytes, 1))


def table(report: Compression) -> str:
    """A report as aligned text, with totals in the last line."""
    rows = [("path", "shape", "bits", "float32", "packed", "ratio")]
    for tensor in report.tensors:
        rows += [(tensor.path, str(tensor.shape), str(tensor.bits), *_sizes(tensor))]
    rows += [("total", "", "", *_sizes(report))]
    return text_table.align(rows, right=range(2, 6))


def storage_bits(tensor: Quantized, path: str = "tensor") -> int:
    """Returns the narrowest width that `integers.pack` supports and that holds a tensor's codes.

    That may exceed the quantizer's `bits`: asymmetric 4-bit codes reach a magnitude of 15, need 5
    bits as signed integers, and are stored in 8. `path` names the tensor in the error message.
    """
    # A signed integer of n bits reaches down to -2^(n - 1).
    signed_bits = (tensor.max_abs_code - 1).bit_length() + 1
    needed_bits = max(tensor.bits, signed_bits)
    for bits in integers.BITS:
        if bits >= needed_bits:
            return bits
    raise ValueError(
        f"the quantized values of `{path}` must fit in int8, got magnitudes up to "
        f"{tensor.max_abs_code}. Use a lower bit width or symmetric quantization."
    )


def _stored(path: str, leaf: Any) -> StoredTensor:
    """Measures the bytes of one array or `Quantized` tensor, in float32 and packed."""
    shape = tuple(jnp.shape(leaf))
    float_bytes = 4 * math.prod(shape)
    if not isinstance(leaf, Quantized):
        return StoredTensor(path, shape, FLOAT, float_bytes, float_bytes)
    bits = storage_bits(leaf, path)
    # `eval_shape` gives the packed size, with its padding, without packing any data.
    codes = jax.ShapeDtypeStruct(shape or (1,), jnp.int8)
    input_axis = -2 if codes.ndim > 1 else -1
    pack = functools.partial(integers.pack, bits=bits, axis=input_axis)
    packed_bytes = jax.eval_shape(pack, codes).size + 4 * leaf.scale.size
    return StoredTensor(path, shape, bits, float_bytes, packed_bytes)


def _sizes(stored: StoredTensor | Compression) -> tuple[str, str, str]:
    """Formats the float32 bytes, the packed bytes and their ratio as cells of the table."""
    ratio = stored.float_bytes / max(stored.packed_bytes, 1)
    return f"{stored.float_bytes:,}", f"{stored.packed_bytes:,}", f"{ratio:.2f}"
