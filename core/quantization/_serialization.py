"""Lets `jax.export` serialize functions that take quantized parameters.

An exported function holds the structure of its arguments, and so the static fields of their nodes.

These fields are stored as a JSON list, in the order of their dataclass. The field `edition` names
the release whose quantization rules a weight follows, and `adapter` a merged LoRA adapter.
"""

import dataclasses
import functools
import json
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from ..kernels.matmul.layout import PackedCodes
from ..kernels.matmul.smoothing import SwitchedSmoothing
from ._tracing.editions import Edition
from ._tracing.layouts import Axes, Layout
from ._tracing.stored import MergedAdapter, Stored, StoredInFormat, StoredWithClips
from .policy import decode_quantizer, encode_quantizer
from .tensor import Quantized

Conversion = Callable[[Any], Any]

# The fields that JSON does not keep as they are: how each is written, and how it is read.
_CONVERSIONS: dict[str, tuple[Conversion, Conversion]] = {
    "shape": (list, tuple),
    "dtype": (lambda dtype: jnp.dtype(dtype).name, jnp.dtype),
    "layout": (
        lambda layout: layout and (layout.shape, *layout.axes),
        lambda parts: parts and Layout(tuple(parts[0]), Axes(*map(tuple, parts[1:]))),
    ),
    "activation": (encode_quantizer, decode_quantizer),
    "quantizer": (encode_quantizer, decode_quantizer),
    "edition": (int, Edition),
    "adapter": (
        lambda adapter: adapter and dataclasses.astuple(adapter),
        lambda fields: fields and MergedAdapter(*fields),
    ),
}
_UNCHANGED = (lambda x: x,) * 2


@functools.cache
def register() -> None:
    """Makes the nodes of quantized parameters known to `jax.export`."""
    for kind in Stored, StoredWithClips, StoredInFormat, Quantized, PackedCodes, SwitchedSmoothing:
        _register(kind)


def _register(kind: Any) -> None:
    """Registers a dataclass pytree node with `jax.export`, with its static fields as JSON."""
    fields = dataclasses.fields(kind)
    static = [field.name for field in fields if field.metadata.get("static")]
    dynamic = [field.name for field in fields if field.name not in static]

    def write(values: Sequence[Any]) -> bytes:
        """Encodes the static fields as a JSON list."""
        encoded = []
        for name, value in zip(static, values, strict=True):
            encode, _ = _CONVERSIONS.get(name, _UNCHANGED)
            encoded.append(encode(value))
        return json.dumps(encoded).encode()

    def read(data: bytes) -> tuple[Any, ...]:
        """Decodes the static fields, and fills in those that older exports lack."""
        values = json.loads(data)
        if len(values) == len(static) - 2:  # Exports up to release 0.6.0 lack this field,
            values.insert(static.index("edition"), Edition.V0_6)
        if len(values) == len(static) - 1:  # and those up to 0.11.0 this one.
            values.insert(static.index("adapter"), None)
        decoded = []
        for name, value in zip(static, values, strict=True):
            _, decode = _CONVERSIONS.get(name, _UNCHANGED)
            decoded.append(decode(value))
        return tuple(decoded)

    def rebuild(aux_data: Sequence[Any], children: Sequence[Any]) -> Any:
        return kind(**dict(zip([*static, *dynamic], [*aux_data, *children], strict=True)))

    jax.export.register_pytree_node_serialization(
        kind,
        serialized_name=f"gossamer.{kind.__name__}",
        serialize_auxdata=write,
        deserialize_auxdata=read,
        from_children=rebuild,
    )
