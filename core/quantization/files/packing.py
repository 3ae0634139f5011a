"""Packed model files: quantized parameters as named tensors.

Float tensors are stored under their tree path, in float16, or in float32 if the tree has codes or
clips, whose results must be bit-exact. A quantized tensor becomes ``path.codes``, packed into bytes
along the input axis (`kernels.integers`), and ``path.scale``, float32. Its metadata go into a JSON
table,

    {path: {"bits": 4, "width": 4, "shape": [2, 240, 1024], "max_abs_code": 7}}.

"bits" is the bit width of the quantizer, "width" the bit width in the file, and "max_abs_code" the
largest possible magnitude of a code.
"""

import json
import os
from collections.abc import Callable, Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np

from ...files import whole_file
from ...jax_tools import global_arrays
from ...jax_tools.trees import named_leaves, nest
from ...kernels import integers
from ..policy import is_quantized
from ..tensor import Quantized
from . import packed_file
from .model_size import storage_bits
from .packed_file import Table, Tensors, read_tensors, refuse_damage
from .packed_file import read_format as read_format


def write(path: str | os.PathLike, params: Any, header: dict[str, str]) -> None:
    """Packs a tree into one file, atomically, with a checksum; the header names its "format"."""
    tensors, table = pack_tree(global_arrays.gather_missing(params))
    header = header | {"codes": json.dumps(table)}
    whole_file.write_bytes(path, packed_file.serialize(tensors, header))


def read[Built](
    path: str | os.PathLike,
    formats: Sequence[str],
    kind: str,
    remedy: str,
    build: Callable[[dict[str, str], dict[str, Any]], Built],
) -> Built:
    """Loads a file that `write` wrote.

    Args:
        path: the file.
        formats: the accepted formats, the newest last.
        kind: what the file should hold, for error messages.
        remedy: the advice to give if the file is missing or of another format.
        build: builds the result from the header and the tree.
    """
    header, tensors = read_tensors(path, formats, kind, remedy)
    with refuse_damage(path, kind):
        return build(header, unpack_tree(tensors, json.loads(header.get("codes", "{}"))))


def pack_tree(params: Any) -> tuple[Tensors, Table]:
    """Flattens a tree to named arrays, and returns the metadata table of its quantized tensors."""
    tensors: Tensors = {}
    table: Table = {}
    leaves = named_leaves(params, is_leaf=is_quantized)
    needs_float32 = any(is_quantized(leaf) or name.startswith("clips/") for name, leaf in leaves)
    dtype = np.float32 if needs_float32 else np.float16
    for name, leaf in leaves:
        if not is_quantized(leaf):
            tensors[name] = np.asarray(leaf, dtype, order="C")  # safetensors ignores strides
            continue
        width = storage_bits(leaf, name)
        tensors[f"{name}.codes"] = np.asarray(integers.pack(np.asarray(leaf.codes), width))
        tensors[f"{name}.scale"] = np.asarray(leaf.scale, np.float32, order="C")
        table[name] = {
            "bits": leaf.bits,
            "width": width,
            "shape": list(leaf.shape),
            "max_abs_code": leaf.max_abs_code,
        }
    return tensors, table


def unpack_tree(tensors: Tensors, table: Table) -> dict[str, Any]:
    """Nested dictionaries of float32 arrays and int8 codes; undoes `pack_tree`."""
    leaves: dict[str, Any] = {}
    for name, leaf in packed_file.decode(tensors, table).items():
        if isinstance(leaf, packed_file.Coded):
            codes, scale, fields = jnp.asarray(leaf.codes), jnp.asarray(leaf.scale), table[name]
            leaves[name] = Quantized(codes, scale, int(fields["bits"]), int(fields["max_abs_code"]))
        else:
            leaves[name] = jnp.asarray(leaf)
    return nest(leaves)


def leaves_by_name(tree: Any) -> dict[str, Any]:
    """The arrays and `Quantized` tensors of a tree, by their paths."""
    return dict(named_leaves(tree, is_leaf=is_quantized))


def check_like(tree: Any, like: Any) -> None:
    """Raises ValueError or KeyError if the leaf names or shapes differ from those of `like`."""
    actual, expected = (
        {name: tuple(x.shape) for name, x in leaves_by_name(source).items()}
        for source in (tree, like)
    )
    packed_file.check_shapes(actual, expected.items())


def check_layers(tree: Any, layers: int) -> None:
    """Raises if a header's layer count exceeds the number of arrays, before anything is traced."""
    if layers > len(leaves_by_name(tree)):
        raise ValueError(
            f"the file header declares {layers} layers, but the file has fewer arrays than that"
        )
