"""The weights of Whisper or Parakeet in 4, 8 or 32 bits: quantized once, and then cached."""

import dataclasses
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from ...core.guards import resources
from ...core.guards.texts import show
from ...core.models import hub
from ...core.models.model_files import ModelFiles
from ...core.models.quantized_files import QuantizedFiles
from ...core.quantization import PretrainedNetwork
from . import model_cache

# What the first use needs on disk for each weight, in bytes; measured on Parakeet v3.
_DOWNLOAD_BYTES = 4.2
_CACHE_BYTES = {4: 1.2, 8: 2.2}  # the rounded blocks, and then the whole file beside them


@dataclasses.dataclass(frozen=True)
class Source:
    """A checkpoint, and how its family quantizes it to one width.

    Attributes:
        files: of the model.
        packed: the files of its 4-bit weights, if it is a run that brings them.
        num_weights: about how many it has.
        memory_bytes: what making this width needs.
        load_floats: reads its tensors.
        find_cached: finds the place of this width in the cache.
        quantize: makes this width, given a folder for the `checkpoints` of `quantize_pretrained`.
    """

    files: ModelFiles
    packed: tuple[Path, ...]
    num_weights: float
    memory_bytes: float
    load_floats: Callable[[], dict[str, np.ndarray]]
    find_cached: Callable[[], Path]
    quantize: Callable[[Path], PretrainedNetwork]


def load(source: Source, bits: int) -> dict[str, Any]:
    """Loads a checkpoint's parameters; with 4 or 8 bits they are for `deployed` functions."""
    files = source.files
    if isinstance(files, QuantizedFiles):
        return model_cache.read_shared(files, bits)
    if bits == 4 and source.packed:
        return model_cache.read_run(source.packed)
    if bits == 32:
        _check_resources(source, bits, None)
        _download(source)
        return {name: np.asarray(x, np.float32) for name, x in source.load_floats().items()}

    def quantize(blocks: Path) -> PretrainedNetwork:
        _check_resources(source, bits, blocks)
        _download(source)
        model_cache.announce(files.name, bits)
        return source.quantize(blocks)

    return model_cache.load(source.find_cached(), files.name, quantize)


def _download(source: Source) -> None:
    """Downloads the float weights of a model of the hub, and says so, unless they are there."""
    files = source.files
    if files.commit is not None and not files.has_downloaded_weights():
        gigabytes = source.num_weights * _DOWNLOAD_BYTES / 1e9
        show(f"{files.name}: downloading about {gigabytes:.1f} GB, once.", file=sys.stderr)
        files.download_weights()


def _check_resources(source: Source, bits: int, cache: Path | None) -> None:
    """Refuses a machine with too little disk or memory, before the long work begins."""
    size, purpose = source.num_weights, f"{source.files.name}: in {bits} bits it"
    needs = [] if cache is None else [(cache, size * _CACHE_BYTES[bits], "GOSSAMER_CACHE")]
    if not source.files.has_downloaded_weights():
        needs.append((hub.cache_folder(), size * _DOWNLOAD_BYTES, "HF_HUB_CACHE"))
    resources.check_disk(needs, purpose)
    remedy = "copy the file that `gossamer quantize` writes on a larger one, or take whisper-base"
    resources.check_memory(source.memory_bytes, purpose, remedy)
