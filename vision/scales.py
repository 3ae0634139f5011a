"""How pixels become a network's input.

Images of 8 bits are photographs that fill their range, and are standardized by constants. Sensors
use some part of a file's 16 bits, and the file does not say which. So such a set is standardized by
its own training images, before anything resizes or frames it. In both depths, white is 1.
"""

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from .image_files.image_rules import WHITE

_CLIPPED_SHARE = 0.01  # of the pixels at either end, which may be hot, or mark missing data
LINEAR_DEVIATIONS = 8  # from the mean; normally distributed pixels never get so far


@dataclass(frozen=True)
class Scale:
    """Mean and standard deviation of pixels in [0, 1], by channel."""

    mean: tuple[float, ...]
    std: tuple[float, ...]
    is_measured: bool = False  # on the training images of a 16-bit set

    def before_framing(self, pixels: np.ndarray) -> np.ndarray:
        """Converts uint8 or uint16 ``[..., channels]`` to the type in which they are resized.

        That is uint8, or for a measured scale standardized float32. The zeros of a frame are then
        the mean; a sensor's true zero may lie hundreds of deviations below it.
        """
        if not self.is_measured:
            return pixels if pixels.dtype == np.uint8 else (pixels >> 8).astype(np.uint8)
        standard = normalize(pixels, self.mean, self.std)
        # Beyond a limit values grow as a logarithm. They keep their order, but one hot pixel no
        # longer outweighs all others in a batch norm's statistics.
        is_far = np.abs(standard) > LINEAR_DEVIATIONS
        far = standard[is_far] / LINEAR_DEVIATIONS
        standard[is_far] = LINEAR_DEVIATIONS * np.sign(far) * (1 + np.log(np.abs(far)))
        return standard

    def after_framing(self, pixels: np.ndarray) -> np.ndarray:
        """Turns what `before_framing` returned, perhaps resized, into standardized float32."""
        return pixels if self.is_measured else normalize(pixels, self.mean, self.std)

    def to_photograph(self, pixels: np.ndarray) -> np.ndarray:
        """Converts an image to uint8, with the usual brightness and contrast if it is measured."""
        pixels = self.before_framing(pixels)
        if not self.is_measured:
            return pixels
        return np.uint8(255 * np.clip(GRAY_SCALE.mean[0] + GRAY_SCALE.std[0] * pixels, 0, 1))


FASHION_SCALE = Scale((0.2860,), (0.3530,))  # of all 60,000 training images
IMAGENET_SCALE = Scale((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
GRAY_SCALE = Scale((0.449,), (0.226,))  # the means of ImageNet's three


def measure(images: Iterable[np.ndarray]) -> Scale:
    """Measures the scale of images, with each channel clipped to its 1st and 99th percentile."""
    counts = np.asarray(sum(map(_count_levels, images)))  # [channels, levels]
    shares = counts / counts.sum(1, keepdims=True)
    cumulative = shares.cumsum(1)
    low = np.argmax(cumulative > _CLIPPED_SHARE, axis=1, keepdims=True)
    high = np.argmax(cumulative >= 1 - _CLIPPED_SHARE, axis=1, keepdims=True)
    levels = np.clip(np.arange(WHITE + 1), low, high)
    mean = np.sum(shares * levels, axis=1)
    variance = np.sum(shares * np.square(levels - mean[:, None]), axis=1)
    std = np.maximum(np.sqrt(variance), 1)  # A channel may be constant.
    return Scale(tuple((mean / WHITE).tolist()), tuple((std / WHITE).tolist()), is_measured=True)


def _count_levels(image: np.ndarray) -> np.ndarray:
    """Returns the share of an image's pixels at each 16-bit level, ``[channels, levels]``."""
    levels = image * np.uint16(WHITE // np.iinfo(image.dtype).max)
    planes = levels.reshape(-1, image.shape[-1]).T
    return np.stack([np.bincount(plane, minlength=WHITE + 1) / len(plane) for plane in planes])


def normalize(images: np.ndarray, mean: tuple[float, ...], std: tuple[float, ...]) -> np.ndarray:
    """Standardizes ``[..., channels]`` to float32; `mean` and `std` are of pixels in [0, 1]."""
    white = WHITE if images.dtype == np.uint16 else 255
    factor = np.float32(1 / white) / np.asarray(std, np.float32)
    offset = np.asarray(mean, np.float32) / np.asarray(std, np.float32)
    # Repeated along a row of pixels: NumPy is slow in loops as short as three channels.
    row = (*images.shape[-2:-1], 1)
    factor, offset = np.tile(factor, row), np.tile(offset, row)
    if images.ndim != 4 or images.shape[-1] != len(mean):
        return images * factor - offset
    # A batch goes image by image, each of which stays in the processor's cache meanwhile.
    scaled = np.empty(images.shape, np.result_type(images, factor))
    for image, result in zip(images, scaled, strict=True):
        np.multiply(image, factor, out=result)
        result -= offset
    return scaled
