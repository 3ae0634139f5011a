"""Where Parakeet's quantized weights are kept, and whether they are; without JAX."""

from pathlib import Path

from ...core import hub_names
from ...core.files.caching import cache_dir
from ...core.quantization.pretrained.version import find_folder

# Raise it when other calibration data or options give other codes; a test holds a miniature to it.
RECIPE_VERSION = 2


def cache_folder() -> Path:
    """Returns the folder of quantized weights, by checkpoint, and of shared compiled programs."""
    return cache_dir() / "parakeet"


def find_file(version: str, bits: int) -> Path:
    """Finds the place of a checkpoint's weights; `version` tells its floats from all others."""
    return find_folder(cache_folder(), version, RECIPE_VERSION) / f"{bits}-bits.safetensors"


def describe_first_call() -> str:
    """Describes what the next call of `parakeet` has to wait for, as the end of a sentence."""
    name = hub_names.SHORT_NAMES["parakeet"]
    if find_file(hub_names.REVISIONS[name], 4).is_file():
        return "is in the cache already"
    quantizing = "two to five minutes to quantize it"  # see docs/experiments/parakeet.md
    if cache_folder().is_dir():  # else it is unlikely, and not worth the time of this import
        from ...core import hub

        if hub.find_cached(name, "model.safetensors", hub_names.REVISIONS[name]):
            return f"is downloaded already; its first call takes {quantizing}"
    return f"needs a download of 2.5 GB, and then {quantizing}, once"
