"""The ONNX file of a model of transformers: its repository's own, or an export in the cache."""

import hashlib
import importlib.util
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from ..files import cache_entries, cache_kinds, caching, locks, whole_folder
from ..guards.texts import show
from . import _onnx_export
from .model_files import ModelFiles

OWN_GRAPHS = "onnx/model.onnx", "model.onnx"
_DATA_SUFFIXES = "_data", ".data"  # of external data, as optimum and PyTorch name them


def find_own(files: ModelFiles) -> Path | None:
    """The file that a model brings, with its external data beside it."""
    for name in OWN_GRAPHS:
        if path := files.find(name):
            for suffix in _DATA_SUFFIXES:
                files.find(name + suffix)  # which downloads it
            return path
    return None


def export_once(files: ModelFiles, auto_class: str, image_size: Sequence[int] = ()) -> Path:
    """A folder with model.onnx, labels.json, and for a model of texts tokenizer.json.

    Args:
        files: the model.
        auto_class: of transformers, such as "AutoModel".
        image_size: height and width; empty for a model of texts.
    """
    if files.is_adapter:
        raise ValueError(
            f"{files.name}: is an adapter; merge it by PEFT's `merge_and_unload`, and save."
        )
    repository, revision = files.name.partition("@")[0], files.commit or ""
    settings = [files.read_json(x) for x in ("config.json", "tokenizer_config.json")]
    identity = f"{revision or files.digest_weights()} {settings} {[*image_size]} {auto_class}"
    folder = caching.cache_dir() / "onnx" / hashlib.sha256(identity.encode()).hexdigest()[:32]
    with locks.one_at_a_time(folder.parent, "exports a model"):
        if (folder / "model.onnx").is_file():
            return folder
        packages = [*_onnx_export.PACKAGES, *(["timm"] if "pretrained_cfg" in settings[0] else [])]
        if missing := [x for x in packages if importlib.util.find_spec(x) is None]:
            raise ValueError(
                f"{files.name}: has no ONNX file with a tokenizer.json, and to export one needs "
                f"{missing[0]}: pip install '.[torch]' in a checkout of gossamer."
            )
        show(f"Exporting {files.name} to ONNX, once.", file=sys.stderr)
        with whole_folder.draft(folder, keeps_others=True) as draft:
            name = repository if revision else files.name
            command = [sys.executable, "-P", "-m", _onnx_export.__name__, name, revision]
            command += [auto_class, str(draft), *map(str, image_size)]
            done = subprocess.run(command, capture_output=True, text=True, errors="replace")
            if done.returncode:
                reason = done.stderr.strip().rpartition("\n")[2] or "it was killed"
                raise ValueError(f"{files.name}: PyTorch cannot export it: {reason:.300}")
            (draft / cache_kinds.ORIGIN).write_text(files.name, encoding="utf-8")
        cache_entries.claim(folder, cache_kinds.EXPORTS)
    return folder
