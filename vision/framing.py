"""How much of an image the network sees.

Its input is square. With `whole_images`, each image is scaled to that square, so nothing is hidden.
Otherwise it gets the middle of an image, as in the papers: objects keep their shapes, but the edges
are lost. Which is better depends on the images, so a fine-tuning tries both on its training images.
"""

import numpy as np

from . import augmentation, copies, linear_probe
from .config import VisionConfig
from .image_data import Images

_MAX_IMAGES = 1000  # that are compared; 300 were enough to show a difference of six points


def frame(pixels: np.ndarray, config: VisionConfig) -> np.ndarray:
    """Brings an image to the network's size, without augmentation."""
    size, is_whole = config.data.size, not config.data.crops
    if config.network.pretrained:
        return augmentation.fill(pixels, size, whole=is_whole)
    return augmentation.place(pixels, size, whole=is_whole)


def prefers_crops(images: Images, size: int, embed: copies.Embed) -> bool:
    """Tells whether a linear probe on a pretrained network does better with crops.

    Crops may hide what matters in a later image. So their cross-validated loss must be lower by
    more than the standard error of the difference.

    Args:
        images: for training.
        size: the side of the network's input.
        embed: computes the inputs of its last layer.
    """
    by_class = np.argsort(images.labels, kind="stable")
    chosen = by_class[np.linspace(0, len(images) - 1, min(len(images), _MAX_IMAGES)).astype(int)]
    classes, labels = np.unique(images.labels[chosen], return_inverse=True)
    wholes, crops = [], []
    for pixels in map(images.read, chosen):
        wholes.append(augmentation.fill(pixels, size, whole=True))
        crops.append(augmentation.fill(pixels, size, whole=False))
    if all(map(np.array_equal, wholes, crops)):  # as with square images
        return False

    def cross_validate(squares: list[np.ndarray]) -> np.ndarray:
        features = copies.embed_all(embed, squares)[:, None]  # each image has one view
        return linear_probe.cross_validate(features, labels, len(classes))

    gains = cross_validate(wholes) - cross_validate(crops)  # [images]
    return bool(gains.mean() > gains.std() / np.sqrt(len(gains)))
