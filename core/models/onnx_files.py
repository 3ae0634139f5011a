"""The ONNX file of a model of transformers: its repository's own, or an export in the cache."""

import hashlib
import importlib.util
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ..files import cache_entries, cache_kinds, caching, locks, whole_folder
from ..guards.texts import show
from . import _onnx_export
from .model_files import ModelFiles

OWN_GRAPHS = "onnx/model.onnx", "model.onnx"
_DATA_SUFFIXES = "_data", ".data"  # of external data, as optimum and PyTorch name them
_INSTALL = "pip install '.[torch]' in a checkout of gossamer"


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
    if not files.has_downloaded_weights() or _has_weights_of(path, files):
        return path
    fault = f"{files.name}: {name} has other weights than the checkpoint, and may be out of date"
    if missing := _find_missing(_onnx_export.PACKAGES):
        raise ValueError(
            f"{fault}. To export the checkpoint needs {missing[0]}: {_INSTALL}. If the graph is "
            "the right one, give a folder with it and without the checkpoint."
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
    repository, revision = files.name.partition("@")[0], files.commit or ""
    settings = [files.read_json(x) for x in ("config.json", "tokenizer_config.json")]
    if auto_class == _onnx_export.CTC:  # whose extractor decides whether the graph takes a mask
        settings.append(files.read_json("preprocessor_config.json"))
    # All that the export depends on: a commit of the hub stands for its weights.
    identity = f"{revision or files.digest_weights()} {settings} {[*image_size]} {auto_class}"
    folder = caching.cache_dir() / "onnx" / hashlib.sha256(identity.encode()).hexdigest()[:32]
    with locks.one_at_a_time(folder.parent, "exports a model"):
        if (folder / "model.onnx").is_file():
            return folder
        packages = [*_onnx_export.PACKAGES, *(["timm"] if "pretrained_cfg" in settings[0] else [])]
        if missing := _find_missing(packages):
            raise ValueError(
                f"{files.name}: has no ONNX file for its task with a tokenizer.json, and to export "
                f"one needs {missing[0]}: {_INSTALL}."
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


def _find_missing(packages: Sequence[str]) -> list[str]:
    return [name for name in packages if importlib.util.find_spec(name) is None]


def _has_weights_of(path: Path, files: ModelFiles) -> bool:
    """Tells whether the weights of a graph are those of the checkpoint.

    The checkpoint may have more, since exports leave out the tensors that they do not need.
    """
    # Exports rename and transpose tensors, so they are matched by their contents.
    unmatched = {_digest(x): (x.ndim, x.size) for x in _read_graph_weights(path)}
    in_graph, unmatched_sizes = set(unmatched), set()
    for tensor in filter(_is_trained, files.read_tensors(mapped=True).values()):
        digests = {_digest(tensor), _digest(tensor.T)}
        if digests.isdisjoint(in_graph):
            unmatched_sizes.add(tensor.size)
        unmatched = {key: x for key, x in unmatched.items() if key not in digests}
    # A vector without a match may be a constant, such as the frequencies of positions: it counts
    # only if one of its size in the checkpoint lacks a match too.
    return not any(rank > 1 or size in unmatched_sizes for rank, size in unmatched.values())


def _read_graph_weights(path: Path) -> list[np.ndarray]:
    """Reads the weights of an ONNX file, without their axes of size 1."""
    try:
        onnx = importlib.import_module("onnx")
        graph = onnx.load(path).graph
        constants = [x.t for node in graph.node for x in node.attribute if x.HasField("t")]
        arrays = [onnx.numpy_helper.to_array(x) for x in (*graph.initializer, *constants)]
    except Exception:  # `from_onnx` tells what is wrong with the file, or that onnx is missing.
        return []
    return [x.squeeze() for x in arrays if _is_trained(x)]


def _is_trained(x: np.ndarray) -> bool:
    """Tells floats that differ from each other from indices, masks and fill values."""
    return x.dtype.kind not in "biuOSU" and x.size > 1 and bool(np.any(x != x.flat[0]))


def _digest(x: np.ndarray) -> bytes:
    return hashlib.sha256(np.ascontiguousarray(x, np.float32).data).digest()
