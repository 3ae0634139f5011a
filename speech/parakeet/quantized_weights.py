"""Parakeet's parameters in 4 or 8 bits: quantized at their first use, then read from the cache."""

from pathlib import Path
from typing import Any

import numpy as np

from ...core import hub
from ...core.files import whole_file
from ...core.files.caching import cache_dir
from ...core.guards import resources
from ...core.models import quantized_files
from ...core.models.quantized_files import QuantizedFiles
from ...core.quantization import PretrainedNetwork, model_cache
from ..hub.parakeet_files import SETTINGS, Checkpoint

# Raise it when other calibration data or options give other codes; a test holds a miniature to it.
RECIPE_VERSION = 1

# What the first use needs for each weight of the encoder's blocks, in bytes, by the width of the
# result. Measured on Parakeet v3, whose other weights add 4%.
_DOWNLOAD_BYTES = 4.2
_CACHE_BYTES = {4: 1.2, 8: 2.2, 32: 0.0}  # the rounded blocks, and then the whole file beside them
_MEMORY_BYTES = {4: 4.0, 8: 5.0, 32: 6.0}


def cache_folder() -> Path:
    """Where quantized weights are kept, by checkpoint, and compiled programs, which are shared."""
    return cache_dir() / "parakeet"


def load(checkpoint: Checkpoint, bits: int) -> dict[str, Any]:
    """Loads a checkpoint's parameters, and quantizes them unless the cache has that.

    Args:
        checkpoint: the model.
        bits: 4 or 8, which give parameters for `deployed` functions; or 32.
    """
    files = checkpoint.files
    if isinstance(files, QuantizedFiles):
        return model_cache.read_shared(files, bits)
    if bits == 4 and checkpoint.packed:
        return model_cache.read_run(checkpoint.packed)
    if bits == 32:
        _check_resources(checkpoint, bits)
        tensors = checkpoint.load_params(mapped=True)
        return {name: np.asarray(x, np.float32) for name, x in tensors.items()}

    def quantize(blocks: Path) -> PretrainedNetwork:
        from . import _calibration

        _check_resources(checkpoint, bits)
        model_cache.announce(files.name, bits)
        return _calibration.quantize(checkpoint, bits, blocks)

    # A commit of the hub is known without the float weights, whose download may thus be removed.
    version = " ".join(files.describe_revisions().values())
    folder = model_cache.find_folder(cache_folder(), version, RECIPE_VERSION)
    return model_cache.load(folder / f"{bits}-bits.safetensors", files.name, quantize)


def save(checkpoint: Checkpoint, bits: int, path: Path) -> None:
    """Atomically writes a quantized model into one file, which needs no other to be opened."""
    whole_file.check_folder(path)  # before minutes of work
    notes = quantized_files.describe(checkpoint.files, SETTINGS, checkpoint.tokens.tokenizer, bits)
    model_cache.write(path, load(checkpoint, bits), notes)


def _check_resources(checkpoint: Checkpoint, bits: int) -> None:
    """Refuses a machine with too little disk or memory, before the weights are downloaded."""
    size, purpose = checkpoint.approximate_size, f"{checkpoint.files.name}: in {bits} bits it"
    needs = [(cache_folder(), size * _CACHE_BYTES[bits], "GOSSAMER_CACHE")] if bits < 32 else []
    if not checkpoint.files.has_downloaded_weights():
        needs.append((hub.cache_folder(), size * _DOWNLOAD_BYTES, "HF_HUB_CACHE"))
    resources.check_disk(needs, purpose)
    remedy = "copy the file that `gossamer quantize` writes on a larger one, or take whisper-base"
    resources.check_memory(size * _MEMORY_BYTES[bits], purpose, remedy)
