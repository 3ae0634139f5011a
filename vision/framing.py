"""How much of an image the network sees.

Its input is square, and by default each image is scaled to that square. Without `whole_images`, it
gets the middle of an image, as in the papers: objects keep their shapes, but the edges are lost.
"""

import numpy as np

from . import augmentation
from .config import VisionConfig


def frame(pixels: np.ndarray, config: VisionConfig) -> np.ndarray:
    """Brings a uint8 image to the network's size, without augmentation."""
    size, is_whole = config.data.size, config.data.whole_images
    if config.network.pretrained:
        return augmentation.fill(pixels, size, whole=is_whole)
    return augmentation.place(pixels, size, whole=is_whole)
