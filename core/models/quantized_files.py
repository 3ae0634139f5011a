"""A quantized model in one file, whose notes hold its settings and its tokenizer."""

import dataclasses
import json
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import safetensors

from ..guards import extras
from .model_files import QUANTIZED, ModelFiles, open_model

with extras.needed("pretrained"):
    import tokenizers


@dataclasses.dataclass(frozen=True, kw_only=True)
class QuantizedFiles(ModelFiles):
    """What `gossamer quantize` writes, in place of a model's files; it has no float weights."""

    path: Path
    notes: Mapping[str, Any]  # "bits", "settings" by the name of their file, and "tokenizer"

    def read_json(self, name: str) -> dict[str, Any]:
        """Returns the settings that the original had in a file of this name; empty if none."""
        return dict(self.notes["settings"].get(name, {}))

    def read_tokenizer(self) -> tokenizers.Tokenizer:
        """Returns the tokenizer of the original."""
        try:
            return tokenizers.Tokenizer.from_str(self.notes["tokenizer"])
        except Exception:  # the library has no class of its own
            raise ValueError(f"{self.name}: its tokenizer is damaged; copy it again.") from None


def describe(
    files: ModelFiles, names: Iterable[str], tokenizer: tokenizers.Tokenizer, bits: int
) -> dict[str, Any]:
    """Returns the notes with which quantized weights open as `QuantizedFiles`.

    Args:
        files: of the original.
        names: its files of settings, config.json among them.
        tokenizer: its tokenizer.
        bits: the width of the weights.

    Raises:
        ValueError: if the original is such a file itself.
    """
    if isinstance(files, QuantizedFiles):
        raise ValueError(f"{files.name}: is quantized already; copy that file.")
    settings = {name: files.read_json(name) for name in names}
    notes = {"bits": bits, "settings": settings, "tokenizer": tokenizer.to_str()}
    return {settings["config.json"]["model_type"]: notes}


def open_any(name: str | Path) -> ModelFiles:
    """Finds a model as `open_model` does, or a quantized one.

    That opens by its path, or by that of a folder or repository which has it under the name
    ``quantized.safetensors`` and has no float weights.
    """
    if os.path.isfile(name):
        return _open_quantized(str(name), Path(name))
    files = open_model(name)
    if files.has_downloaded_weights():  # which needs no request to the hub
        return files
    path = files.find(QUANTIZED)
    if path is None or (files.read_json("config.json") and files.has_float_weights()):
        return files
    return _open_quantized(str(name), path)


def _open_quantized(name: str, path: Path) -> QuantizedFiles:
    """Reads the notes of a file; its checksum is verified when its weights are read."""
    has_only_weights = False
    try:
        with safetensors.safe_open(path, "numpy") as file:
            contents = json.loads(file.metadata()["contents"])
        has_only_weights = not any(map(_describes_model, contents["notes"].values()))
        (notes,) = contents["notes"].values()
        is_whole = isinstance(notes["bits"], int) and "config.json" in notes["settings"]
        is_whole &= all(isinstance(settings, dict) for settings in notes["settings"].values())
    except (safetensors.SafetensorError, ValueError, LookupError, TypeError, AttributeError):
        notes, is_whole = {}, False
    if has_only_weights:
        raise ValueError(
            f"{name}: holds the weights that `pack_model` saves, but no vocabulary and no "
            "settings for the inputs. Open it with `gossamer.load_pretrained` and the model. For a "
            "speech recognizer, save the model with `gossamer.speech.save` instead."
        )
    if not is_whole:
        raise ValueError(
            f"{name}: is no model that `gossamer quantize` wrote, or is damaged; give such a "
            "file, or the folder of a model."
        )
    return QuantizedFiles(name, lambda _: None, path=path, notes=notes)


def _describes_model(note: Any) -> bool:
    """Whether a note of a file is one that `describe` makes."""
    return isinstance(note, dict) and "settings" in note
