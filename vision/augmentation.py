"""Image augmentation on the host: shifts, flips and mixup.

Functions are pure; random ones take a NumPy generator.  Small images, those not larger than the
network's, are shifted by a few pixels; larger ones may get a random crop, see `cropping`.
Images are uint8, or float32 if they had 16 bits, see `scales`.

References:
    K. He et al., "Deep Residual Learning for Image Recognition", 2015, arXiv:1512.03385 (shifts).
    H. Zhang et al., "mixup: Beyond Empirical Risk Minimization", 2017, arXiv:1710.09412.
"""

from collections.abc import Callable

import numpy as np
from PIL import Image, ImageOps

ZOOM = 256 / 224  # of a large image before its middle is evaluated, as is usual for ImageNet


def shift(image: np.ndarray, size: int, offset: tuple[int, int] = (0, 0)) -> np.ndarray:
    """A small image in a frame of zeros, moved from its middle.

    Args:
        image: ``[height, width, channels]``, neither side above `size`.
        size: sides of the result.
        offset: pixels down and to the right.

    Returns:
        ``[size, size, channels]``: for images of that size, a crop after padding.
    """
    result = np.zeros((size, size, image.shape[-1]), image.dtype)
    target, source = [], []
    for side, distance in zip(image.shape[:2], offset, strict=True):
        start = (size - side) // 2 + distance
        first, last = min(max(start, 0), size), min(max(start + side, 0), size)
        target.append(slice(first, last))
        source.append(slice(first - start, last - start))
    result[tuple(target)] = image[tuple(source)]
    return result


def flip(image: np.ndarray) -> np.ndarray:
    """Mirrors ``[height, width, channels]`` from left to right."""
    flipped = np.empty_like(image)
    for channel in range(image.shape[-1]):  # NumPy is slow in loops as short as three channels.
        flipped[:, :, channel] = image[:, ::-1, channel]
    return flipped


def center(image: np.ndarray, size: int, *, zoom: float = ZOOM) -> np.ndarray:
    """The middle ``[size, size, channels]`` of an image, its shorter side ``zoom * size`` long."""
    height, width = image.shape[:2]
    factor = round(zoom * size) / min(height, width)
    image = stretch(image, max(size, round(height * factor)), max(size, round(width * factor)))
    top, left = ((side - size) // 2 for side in image.shape[:2])
    return image[top : top + size, left : left + size]


def place(image: np.ndarray, size: int, *, whole: bool = False) -> np.ndarray:
    """Brings an evaluation image to `size`: a small one is framed, a large one center-cropped.

    With `whole`, all of a large image is scaled to the square.
    """
    if max(image.shape[:2]) <= size:
        return shift(image, size)
    return shrink(image, size) if whole else center(image, size)


def shrink(image: np.ndarray, size: int) -> np.ndarray:
    """Scales all of a large image to ``[size, size, channels]``; a small one stays as it is."""
    return image if max(image.shape[:2]) <= size else stretch(image, size, size)


def fill(image: np.ndarray, size: int, *, whole: bool = False) -> np.ndarray:
    """Enlarges or shrinks the largest square in the middle of an image to ``[size, size, 3]``.

    A pretrained network knows objects of a certain size, in color. With `whole`, all of the image
    is scaled to the square.
    """
    scale = Image.Image.resize if whole else ImageOps.fit
    square = apply_pillow(lambda x: scale(x, (size, size), Image.Resampling.BICUBIC), image)
    return square if square.shape[-1] == 3 else square.repeat(3, axis=-1)


def stretch(image: np.ndarray, height: int, width: int) -> np.ndarray:
    """Resized with antialiasing."""
    return apply_pillow(lambda x: x.resize((width, height), Image.Resampling.BILINEAR), image)


def apply_pillow(function: Callable[[Image.Image], Image.Image], image: np.ndarray) -> np.ndarray:
    """Applies a function of Pillow's images to ``[height, width, channels]``."""
    if image.dtype == np.uint8 and image.shape[-1] > 1:
        return np.asarray(function(Image.fromarray(image)))
    # Pillow's images of floats have one channel.
    planes = map(Image.fromarray, np.moveaxis(image, -1, 0))
    return np.dstack([np.asarray(function(plane)) for plane in planes])


def mixup(
    images: np.ndarray, targets: np.ndarray, alpha: float, generator: np.random.Generator
) -> tuple[np.ndarray, np.ndarray]:
    """Blends each image and its target with another of the batch: m x_i + (1 - m) x_j.

    Args:
        images: float32 ``[batch, height, width, channels]``.
        targets: float32 ``[batch, classes]``, probabilities.
        alpha: m is drawn from Beta(alpha, alpha), once for the batch.
        generator: draws m and the partners.
    """
    weight, partners = draw_mixup(len(images), alpha, generator)
    return blend(images, images[partners], weight), blend(targets, targets[partners], weight)


def draw_mixup(
    num_rows: int, alpha: float, generator: np.random.Generator
) -> tuple[np.float32, np.ndarray]:
    """Draws the weight m of `mixup`, and the partner of each row."""
    return np.float32(generator.beta(alpha, alpha)), generator.permutation(num_rows)


def blend(own: np.ndarray, other: np.ndarray, weight: np.float32) -> np.ndarray:
    """Returns the weighted mean of two arrays."""
    return weight * own + (1 - weight) * other
