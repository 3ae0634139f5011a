"""The metadata in the file of a user-defined transducer; without JAX, for a quick start.

The file is a safetensors file that `gossamer.load_pretrained` opens. Its header, a map of strings,
also describes the recognizer, in a place that the file's checksum covers. If the header has the
JSON entry "contents", that place is ``contents["notes"]["recognizer"]``; otherwise it is the
header's own entry "recognizer".
"""

import dataclasses
import json
import os
from collections.abc import Mapping

import cattrs

from ...core.quantization.files import packed_file
from ..text import Vocabulary
from .packed_recognizer import FORMAT
from .run import DataConfig
from .stored_config import upgrade_config

_KEY = "recognizer"
_CONVERTER = cattrs.Converter()
_CONVERTER.register_unstructure_hook(Vocabulary, Vocabulary.to_json)
_CONVERTER.register_structure_hook(Vocabulary, lambda stored, _: Vocabulary.from_json(stored))


@dataclasses.dataclass(frozen=True)
class Description:
    """All that makes the weights of a module a recognizer, but for the module's code."""

    class_name: str  # of the module, for messages
    data: DataConfig
    vocabulary: Vocabulary
    used_weights: tuple[str, ...]  # the names of those on which decoding depends


def add_description(header: Mapping[str, str], description: Description) -> dict[str, str]:
    """Returns the header of a file of weights with the description of its recognizer."""
    fields = _CONVERTER.unstructure(description)
    # Release 0.12.0 checks no format here, and would ignore the features. It fails without "data".
    fields |= {"format": FORMAT, "config": {"data": fields.pop("data")}}
    # Where a header has "contents", the checksum covers no other entry of it.
    if "contents" not in header:
        return {**header, _KEY: json.dumps(fields)}
    contents = json.loads(header["contents"])
    contents["notes"][_KEY] = fields
    return {**header, "contents": json.dumps(contents)}


def read_description(path: str | os.PathLike[str]) -> Description | None:
    """Reads the description of a user's transducer; returns None for any other path.

    Raises:
        ValueError: if the header is damaged.
    """
    header = packed_file.read_header(path)
    # A search of the text rules out most other files before any JSON is parsed.
    may_be_in_contents = f'"{_KEY}"' in header.get("contents", "")
    if _KEY not in header and not may_be_in_contents:
        return None
    with packed_file.refuse_damage(path, "recognizer"):
        if _KEY in header:
            fields = json.loads(header[_KEY])
        else:
            fields = json.loads(header["contents"])["notes"].get(_KEY)
        if fields is None:
            return None
        if fields.get("format", FORMAT) != FORMAT:
            raise ValueError(f"its format {fields['format']!r:.40} needs a newer gossamer")
        config = fields["config"] if "format" in fields else {"data": fields["data"]}  # of 0.12.0
        # Fill in the data options that the file's release applied without storing them.
        data = upgrade_config(config)["data"]
        return _CONVERTER.structure(fields | {"data": data}, Description)
