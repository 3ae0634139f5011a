"""Where Parakeet's quantized weights are kept; without JAX."""

from pathlib import Path

from ....core.files.caching import cache_dir
from ....core.quantization.pretrained.version import find_folder

# Raise it when other calibration data or options give other codes; a test holds a miniature to it.
RECIPE_VERSION = 2


def cache_folder() -> Path:
    """Returns the folder of quantized weights, by checkpoint, and of shared compiled programs."""
    return cache_dir() / "parakeet"


def find_file(version: str, bits: int) -> Path:
    """Finds the place of a checkpoint's weights; `version` tells its floats from all others."""
    return find_folder(cache_folder(), version, RECIPE_VERSION) / f"{bits}-bits.safetensors"
