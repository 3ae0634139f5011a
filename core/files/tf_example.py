"""Records as ``tf.train.Example`` messages, without TensorFlow; each feature has one value."""

import functools
from collections.abc import Mapping
from typing import Any

import numpy as np
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format

# The part of that format which our records use. Protobuf stores a map as a list of its entries.
# Code that protoc generates would tie us to some releases of protobuf; a schema suits all.
_SCHEMA = """
name: "example.proto"  syntax: "proto3"
message_type { name: "Example"  field { name: "features" number: 1 type_name: "Features" } }
message_type {
  name: "Features"
  field { name: "entries" number: 1 type_name: "Entry" label: LABEL_REPEATED }
}
message_type {
  name: "Entry"
  field { name: "key" number: 1 type: TYPE_STRING }
  field { name: "feature" number: 2 type_name: "Feature" }
}
message_type {
  name: "Feature"
  field { name: "bytes_list" number: 1 type_name: "BytesList" }
  field { name: "int64_list" number: 3 type_name: "Int64List" }
}
message_type {
  name: "BytesList"
  field { name: "value" number: 1 type: TYPE_BYTES label: LABEL_REPEATED }
}
message_type {
  name: "Int64List"
  field { name: "value" number: 1 type: TYPE_INT64 label: LABEL_REPEATED }
}
"""


def serialize(record: Mapping[str, int | bytes | str | np.ndarray]) -> bytes:
    """Returns the message of a record; a text is stored as UTF-8, and an array as its bytes."""
    example = _example_class()()
    for key, value in record.items():
        feature = example.features.entries.add(key=key).feature
        if isinstance(value, int):
            feature.int64_list.value.append(value)
        else:
            feature.bytes_list.value.append(
                value.encode() if isinstance(value, str) else bytes(value)
            )
    return example.SerializeToString()


def parse(message: bytes, names: tuple[str, ...] | None = None) -> dict[str, Any]:
    """Returns the integer or the bytes of each feature, or of those with these names."""
    record = {}
    for entry in _example_class().FromString(message).features.entries:
        if names is not None and entry.key not in names:
            continue
        # One of the two lists is empty, and the other has exactly one value.
        (value,) = entry.feature.bytes_list.value or entry.feature.int64_list.value
        record[entry.key] = value
    return record


@functools.cache
def _example_class() -> Any:
    """Builds the protobuf class of ``tf.train.Example`` from `_SCHEMA`, its text definition."""
    pool = descriptor_pool.DescriptorPool()
    pool.Add(text_format.Parse(_SCHEMA, descriptor_pb2.FileDescriptorProto()))
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Example"))
