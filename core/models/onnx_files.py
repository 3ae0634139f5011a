"""The ONNX file of a model of transformers: its repository's own, or an export in the cache."""

import hashlib
import importlib.util
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from ..files import cache_entries, cache_kinds, caching, locks, whole_folder
from ..guards import extras
from ..guards.texts import show
from . import _onnx_export
from ._onnx_weights import has_weights_of
from .model_files import ModelFiles

OWN_GRAPHS = "onnx/model.onnx", "model.onnx"
_DATA_SUFFIXES = "_data", ".data"  # of external data, as optimum and PyTorch name them


def find_own(files: ModelFiles) -> Path | None:
    """Finds the file that a model brings, with its external data beside it.

    Training in place writes new weights and leaves the old graph. So a graph counts only if it has
    the weights of the checkpoint beside it, wherever that is on this machine.

    Raises:
        ValueError: if it has other weights, and the checkpoint cannot be exported in its place.
    """
    name = next(filter(files.find, OWN_GRAPHS), None)
    if name is None or (path := files.find(name)) is None:
        return None
    for suffix in _DATA_SUFFIXES:
        files.find(name + suffix)  # which downloads it
    if not files.has_downloaded_weights() or has_weights_of(path, files.read_tensors(mapped=True)):
        return path
    fault = f"{files.name}: {name} has other weights than the checkpoint, and may be out of date"
    if missing := _find_missing(_onnx_export.PACKAGES):
        raise ValueError(
            f"{fault}. If the graph is the right one, give a folder with it and without the "
            f"checkpoint. To export the checkpoint, {extras.describe(missing[0], 'torch')}"
        )
    show(f"{fault}; the checkpoint is taken.", file=sys.stderr)
    return None


def export_once(files: ModelFiles, auto_class: str, image_size: Sequence[int] = ()) -> Path:
    """Returns a folder with model.onnx, labels.json, and for a model of texts tokenizer.json.

    Args:
        files: the model.
        auto_class: of transformers, such as "AutoModel".
        image_size: height and width; empty for a model of texts or sound.
    """
    if files.is_adapter:
        raise ValueError(
            f"{files.name}: is an adapter; merge it by PEFT's `merge_and_unload`, and save."
        )
    settings = [files.read_json(x) for x in ("config.json", "tokenizer_config.json")]
    if auto_class == _onnx_export.CTC:  # whose extractor decides whether the graph takes a mask
        settings.append(files.read_json("preprocessor_config.json"))
    # All that the export depends on: a commit of the hub stands for its weights.
    identity = f"{files.commit or files.digest_weights()} {settings} {[*image_size]} {auto_class}"
    folder = caching.cache_dir() / "onnx" / hashlib.sha256(identity.encode()).hexdigest()[:32]
    with locks.one_at_a_time(folder.parent, "exports a model"):
        if (folder / "model.onnx").is_file():
            return folder
        packages = [*_onnx_export.PACKAGES, *(["timm"] if "pretrained_cfg" in settings[0] else [])]
        if missing := _find_missing(packages):
            raise ValueError(
                f"{files.name}: has no ONNX file for its task with a tokenizer.json. To export "
                f"one, {extras.describe(missing[0], 'torch')}"
            )
        show(f"Exporting {files.name} to ONNX, once.", file=sys.stderr)
        cache_entries.claim(folder, cache_kinds.EXPORTS)
        try:
            _export(files, auto_class, image_size, folder)
        finally:
            cache_entries.abandon(folder, cache_kinds.EXPORTS)
    return folder


def _export(files: ModelFiles, auto_class: str, image_size: Sequence[int], folder: Path) -> None:
    """Has PyTorch write the files of `export_once`, in a process of its own: all or none."""
    revision = files.commit or ""
    name = files.name.partition("@")[0] if revision else files.name
    with whole_folder.draft(folder, keeps_others=True) as draft:
        command = [sys.executable, "-P", "-m", _onnx_export.__name__, name, revision]
        command += [auto_class, str(draft), *map(str, image_size)]
        done = subprocess.run(command, capture_output=True, text=True, errors="replace")
        if done.returncode:
            reason = done.stderr.strip().rpartition("\n")[2] or "it was killed"
            raise ValueError(f"{files.name}: PyTorch cannot export it: {reason:.300}")
        (draft / cache_kinds.ORIGIN).write_text(files.name, encoding="utf-8")


def _find_missing(packages: Sequence[str]) -> list[str]:
    return [name for name in packages if importlib.util.find_spec(name) is None]
