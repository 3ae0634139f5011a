"""Export of a recognizer to a self-contained folder; see `transcriber.folder`."""

import json
import os
import re
import shutil
from importlib import metadata, resources
from pathlib import Path
from typing import Any, NamedTuple

from .... import __version__
from ....core.files import whole_folder
from ....core.guards import extras
from ....core.quantization.files.policy_description import name_policy
from ...config import private_paths
from ...config.packed_recognizer import check_whole
from ...decoding.language_model import TrainedLanguageModel
from ...runtime import description
from ...runtime.transcriber import folder as exported
from ...runtime.transcriber.numpy_front_end import FrontEnd
from ..transducer.recognizer import Recognizer
from . import networks
from .arithmetic import Arithmetic

with extras.needed("export"):
    import onnx

# Code copied into each export; it needs only NumPy, ONNX Runtime and soundfile.
CODE = (
    "__init__.py",
    "core/__init__.py",
    "core/files/__init__.py",
    "core/files/folder_walk.py",
    "core/files/locks.py",
    "core/files/own_files.py",
    "core/files/permissions.py",
    "core/files/whole_file.py",
    "core/guards",
    "core/kernels/__init__.py",
    "core/kernels/blas.py",
    "speech/__init__.py",
    "speech/audio",
    "speech/pipeline",
    "speech/runtime/__init__.py",
    "speech/runtime/transcriber",
    "speech/suffixes.py",
    "speech/text.py",
    "speech/transcript.py",
)
_FILES = (
    *(f"{name}.onnx" for name in ("encoder", "predictor", "joiner", "external", "source")),
    *(exported.MANIFEST, "front_end.npz", "__main__.py", "gossamer", "filelock", "__pycache__"),
)
START = '''"""Transcribes audio: python {name} recording.wav"""

import sys
from pathlib import Path

from gossamer.speech.pipeline.main import main

sys.exit(main(Path(__file__).parent, sys.argv[1:]))
'''


class Fusion(NamedTuple):
    """Language models to export with the recognizer, and their weights."""

    external: TrainedLanguageModel | None = None
    source: TrainedLanguageModel | None = None
    external_weight: float = 0.3
    source_weight: float = 0.2
    length_reward: float = 0.0

    def models(self) -> dict[str, TrainedLanguageModel]:
        """The models that are set, by name."""
        both = {"external": self.external, "source": self.source}
        return {name: model for name, model in both.items() if model is not None}


def export(
    recognizer: Recognizer,
    path: str | os.PathLike,
    *,
    arithmetic: Arithmetic = "integer",
    model_arithmetic: Arithmetic | None = None,
    fusion: Fusion = Fusion(),  # noqa: B008 (immutable)
    overwrite: bool = False,
) -> dict[str, int]:
    """Writes a recognizer, and language models for its search.

    Args:
        recognizer: in float or quantized.
        path: folder to write.
        arithmetic: of quantized products, see `deployment.arithmetic`.
        model_arithmetic: of those of the language models; None stands for the same.
        fusion: language models of the recognizer's labels.
        overwrite: replace an existing export, once the new one is complete.

    Returns:
        Bytes of each network's file.

    Raises:
        ValueError: if the folder exists, a language model has other labels, a weight is negative,
            or the recognizer has a frozen encoder.
    """
    check_whole(recognizer.config)
    path = Path(path)
    manifest = path / exported.MANIFEST
    is_export = manifest.is_file() and b'"gossamer-export-' in manifest.read_bytes()
    whole_folder.check_export(path, _FILES if is_export else (), overwrite=overwrite)
    for name in ("external_weight", "source_weight"):
        if not getattr(fusion, name) >= 0:
            raise ValueError(f"`fusion.{name}` must be at least 0, got {getattr(fusion, name)}.")
    for name, trained in fusion.models().items():
        if trained.vocabulary != recognizer.vocabulary:
            raise ValueError(
                f"`fusion`: the {name} language model has other labels than the recognizer; train "
                "it with `--labels-of` that recognizer."
            )
    model, params = recognizer.model, recognizer.params
    graphs = {
        "encoder": networks.encoder(model, params, arithmetic),
        "predictor": networks.predictor(model, params, arithmetic),
        "joiner": networks.joiner(model, params, arithmetic),
    } | {
        name: networks.language_model(trained.model, trained.params, model_arithmetic or arithmetic)
        for name, trained in fusion.models().items()
    }
    with whole_folder.draft(path) as part:
        for name, graph in graphs.items():
            onnx.save_model(graph, part / f"{name}.onnx")
        front_end(recognizer).save(part / "front_end.npz")
        files = [*(f"{name}.onnx" for name in graphs), "front_end.npz"]
        manifest = describe(recognizer, arithmetic, fusion) | {
            "files": {name: exported.checksum(part / name) for name in files}
        }
        text = json.dumps(manifest, indent=2, ensure_ascii=False)
        (part / exported.MANIFEST).write_text(f"{text}\n", encoding="utf-8")
        copy_code(part, path.name)
    return {name: (path / f"{name}.onnx").stat().st_size for name in graphs}


def describe(recognizer: Recognizer, arithmetic: Arithmetic, fusion: Fusion) -> dict[str, Any]:
    """The manifest: what `transcriber` needs besides the networks."""
    weights = {"external": fusion.external_weight, "source": fusion.source_weight}
    return {
        "format": exported.FORMAT,
        "gossamer": __version__,
        "arithmetic": arithmetic,
        "quantize": name_policy(recognizer.model),
        **description.describe(recognizer.config, recognizer.vocabulary),
        "weights": {name: weights[name] for name in fusion.models()},
        "length_reward": fusion.length_reward,
        "learned": private_paths.hide_speakers(recognizer.config.data.learned),  # for `evaluate`
    }


def front_end(recognizer: Recognizer) -> FrontEnd:
    """The constants of the recognizer's features."""
    return description.front_end(recognizer.config.data)


def copy_code(path: Path, name: str) -> None:
    """Copies `CODE` and filelock into a folder and adds a `__main__.py`."""
    _copy_filelock(path / "filelock")
    with resources.as_file(resources.files("gossamer")) as root:
        for entry in CODE:
            source, target = root / entry, path / "gossamer" / entry
            target.parent.mkdir(parents=True, exist_ok=True)
            if source.is_dir():
                shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
            else:  # drop lazy imports, which refer to modules that an export lacks
                code = re.sub(r".*lazy_loader.*\n", "", source.read_text(encoding="utf-8"))
                target.write_text(code, encoding="utf-8")
    start = START.format(name=re.sub(r"[^\w .+-]", "_", name))  # the name stands in a docstring
    (path / "__main__.py").write_text(start, encoding="utf-8")


def _copy_filelock(target: Path) -> None:
    """Copies the package that locks an export's output, which is pure Python, with its license."""
    with resources.as_file(resources.files("filelock")) as source:
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
    for file in metadata.files("filelock") or ():
        if file.name == "LICENSE":
            (target / file.name).write_bytes(file.read_binary())
