"""Parakeet's parameters in 4 or 8 bits: quantized at their first use, then read from the cache."""

from pathlib import Path
from typing import Any

from ....core.files import whole_file
from ....core.models import quantized_files
from ....core.quantization import PretrainedNetwork
from ...hub import model_cache, quantized_checkpoints
from . import cached
from .checkpoint import Checkpoint

# What the first use needs for each weight of the encoder's blocks, in bytes, by the width of the
# result. Measured on Parakeet v3, whose other weights add 4%.
_MEMORY_BYTES = {4: 4.0, 8: 5.0, 32: 6.0}


def load(checkpoint: Checkpoint, bits: int) -> dict[str, Any]:
    """Loads a checkpoint's parameters, and quantizes them unless the cache has that.

    Args:
        checkpoint: the model.
        bits: 4 or 8, which give parameters for `deployed` functions; or 32.
    """

    def find_cached() -> Path:
        # A commit of the hub is known without the float weights, whose download may be removed.
        return cached.find_file(" ".join(checkpoint.files.describe_revisions().values()), bits)

    def quantize(blocks: Path) -> PretrainedNetwork:
        from . import _calibration

        return _calibration.quantize(checkpoint, bits, blocks)

    source = quantized_checkpoints.Source(
        checkpoint.files,
        checkpoint.packed,
        num_weights=checkpoint.approximate_size,
        memory_bytes=checkpoint.approximate_size * _MEMORY_BYTES[bits],
        load_floats=lambda: checkpoint.load_params(mapped=True),
        find_cached=find_cached,
        quantize=quantize,
    )
    return quantized_checkpoints.load(source, bits)


def save(checkpoint: Checkpoint, bits: int, path: Path) -> None:
    """Writes a quantized model atomically into one file, which needs no other to be opened."""
    whole_file.check_folder(path)  # before minutes of work
    settings = checkpoint.list_settings()
    notes = quantized_files.describe(checkpoint.files, settings, checkpoint.tokens.tokenizer, bits)
    model_cache.write(path, load(checkpoint, bits), notes)
