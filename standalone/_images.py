"""Images as the input of a network, prepared as the processors of transformers and timm do it."""

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from ..vision.image_files.image_rules import CURRENT_RULES, ImageRules
from ._texts import Batch

_ROWS = 4  # of a batch
_FILTERS = {"nearest": 0, "bilinear": 2, "bicubic": 3}  # by Pillow's numbers
_HALVES = 0.5, 0.5, 0.5
_CONVNEXT_WARPS = 384  # From this size on, its processor does not crop.
# What the processors of transformers do where their file says nothing, by the start of their name.
_DEFAULTS: dict[str, dict[str, Any]] = {
    "vit": {"resample": 2},
    "deit": {"resample": 3, "do_center_crop": True, "crop_size": 224},
    "convnext": {"resample": 3, "crop_pct": 224 / 256},
    "bit": {"resample": 3, "do_center_crop": True, "crop_size": 224},
    "mobilenetv2": {"resample": 2, "do_center_crop": True, "crop_size": 224},
}
_KEEP_PROPORTIONS = "convnext", "bit", "mobilenetv2"  # One number is their shorter side.


@dataclasses.dataclass(frozen=True)
class ImageReader:
    """How a model takes images: resized, cropped around the center, and standardized."""

    name: str  # of the network's input, [images, 3, height, width]
    size: Sequence[int]  # height and width after resizing, or the shorter side alone
    crop: Sequence[int]  # height and width
    resample: int  # Pillow's filter
    mean: Sequence[float]  # of pixels from 0 to 255
    deviation: Sequence[float]
    rounds_crop: bool = False  # torchvision rounds the corner of a crop; transformers rounds down
    rules: int = CURRENT_RULES  # the number of the `ImageRules` by which files are decoded

    def prepare(self, image: Any) -> np.ndarray:
        """Makes [3, height, width] of a path, an image of Pillow, or uint8 [height, width, 3]."""
        from ..vision.image_files import (
            images as decoder,  # late, since Pillow takes time to import
        )

        # These models have learned from photographs, so a 16-bit file gives its upper byte.
        picture: Any = decoder.read(image, ImageRules(self.rules), pixel_bits=16)
        if len(self.size) == 2:
            height, width = self.size
        else:
            width, height = (self.size[0] * side // min(picture.size) for side in picture.size)
        picture = picture.resize((width, height), self.resample)
        halve = (lambda x: round(x / 2)) if self.rounds_crop else (lambda x: x // 2)
        top, left = halve(height - self.crop[0]), halve(width - self.crop[1])
        pixels = np.asarray(picture.crop((left, top, left + self.crop[1], top + self.crop[0])))
        return ((pixels - np.array(self.mean)) / self.deviation).astype("f4").transpose(2, 0, 1)

    def batches(self, images: Sequence[Any]) -> Iterator[tuple[list[int], Batch]]:
        """Yields the positions of some images, and their batch; the last ones come one by one."""
        start = 0
        while start < len(images):
            end = start + (_ROWS if start + _ROWS <= len(images) else 1)
            positions, start = list(range(start, end)), end
            yield positions, {self.name: np.stack([self.prepare(images[i]) for i in positions])}


def of_timm(name: str, config: Mapping[str, Any]) -> ImageReader:
    """Returns the reader of a ``pretrained_cfg``."""
    channels, height, width = config["input_size"]
    if channels != 3 or height != width or config.get("crop_mode", "center") == "border":
        raise ValueError(
            "only square RGB crops without border padding are supported, but this model has input "
            f"size {config['input_size']} and crop mode {config.get('crop_mode', 'center')!r}"
        )
    side = int(height / config.get("crop_pct", 0.875))
    size = (side, side) if config.get("crop_mode") == "squash" else (side,)
    mean, deviation = ([255 * x for x in config[key]] for key in ("mean", "std"))
    resample = _FILTERS[config.get("interpolation", "bilinear")]
    return ImageReader(name, size, (height, width), resample, mean, deviation, rounds_crop=True)


def of_transformers(name: str, config: Mapping[str, Any], model_type: str) -> ImageReader:
    """Returns the reader of a ``preprocessor_config.json``."""
    kind = config.get("image_processor_type") or config.get("feature_extractor_type") or model_type
    family = kind.lower().partition("imageprocessor")[0].partition("featureextractor")[0]
    if family not in _DEFAULTS or not config.get("do_resize", True):
        raise ValueError(f"gossamer does not support this model's image preprocessing ({kind})")
    config = _DEFAULTS[family] | {key: x for key, x in config.items() if x is not None}
    size = _sides(config["size"], is_square=family not in _KEEP_PROPORTIONS)
    crop = _sides(config["crop_size"], is_square=True) if config.get("do_center_crop") else size
    if family == "convnext":
        crop = size[0], size[0]
        size = crop if size[0] >= _CONVNEXT_WARPS else (int(size[0] / config["crop_pct"]),)
    if len(crop) != 2:
        raise ValueError(
            "this model's preprocessing preserves each image's aspect ratio, but gossamer needs a "
            "fixed image size"
        )
    # Mean and deviation are given for rescaled pixels; the reader wants them for 0 to 255.
    unit = 1 / config.get("rescale_factor", 1 / 255) if config.get("do_rescale", True) else 1
    mean, deviation = config.get("image_mean", _HALVES), config.get("image_std", _HALVES)
    if not config.get("do_normalize", True):
        mean, deviation = (0, 0, 0), (1, 1, 1)
    mean, deviation = ((unit * np.broadcast_to(x, 3)).tolist() for x in (mean, deviation))
    return ImageReader(name, size, crop, config["resample"], mean, deviation)


def _sides(size: Any, *, is_square: bool) -> tuple[int, ...]:
    if isinstance(size, int):
        return (size, size) if is_square else (size,)
    return (size["height"], size["width"]) if size.get("height") else (size["shortest_edge"],)
