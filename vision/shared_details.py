"""Whether two similar images show the same details, by spatial verification.

Two surfaces of one material have nearly the same features in a pretrained network, and under one
lamp nearly the same thumbnail, but no speck of one recurs in the other. So each patch of one image
is matched to its most similar place in the other. In a copy, a crop or another shot of the same
scene, one shift, rotation and scale explains many of these matches. Otherwise they scatter.

Positions are complex numbers, so that such a transform is z -> factor * z + shift.
"""

from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from PIL import Image, ImageOps
from scipy import ndimage

from ..core.kernels import blas

_SIZE = 64  # pixels of a side
_PATCH = 10  # pixels of a side, which makes 36 patches
_NOISE_BLUR, _SHADING_BLUR = 0.8, 2.5  # Gaussian widths in pixels; details lie between them
_MIN_CONTRAST = 0.1  # gray levels; flatter regions are not amplified further
_TOLERANCE = 1.5  # pixels by which a match may miss the transform, for rounding and parallax
_MAX_DISTORTION = 0.35  # |factor - 1|; beyond a third of zoom or 20 degrees, patches do not match
# Chosen on magnetic tiles (github.com/abin24) and the Grocery Store Dataset's vegetables. Different
# surfaces had up to 6 consistent matches, and images with a fifth cropped off at least 10.
_MIN_MATCHES = 8
# Different tiles correlated by up to 0.84, through their edges; small JPEG copies by at least 0.97.
_MIN_CORRELATION = 0.93


class Details(NamedTuple):
    """An image without color, shading and pixel noise."""

    whole: np.ndarray  # [size, size], stretched to a square like a thumbnail, of unit length
    middle: np.ndarray  # [size, size], the central square that a network sees, of even contrast


def extract(image: Image.Image) -> Details:
    """Extracts the details of an image."""
    gray = image.convert("F")
    whole = _band_pass(gray.resize((_SIZE, _SIZE)))
    middle = _band_pass(ImageOps.fit(gray, (_SIZE, _SIZE)))
    # A strong edge, which all images of a class may have, must not outweigh the texture beside it.
    contrast = np.sqrt(ndimage.gaussian_filter(middle**2, _SHADING_BLUR))
    return Details(whole / (np.linalg.norm(whole) or 1), middle / (contrast + _MIN_CONTRAST))


@blas.single_threaded()
def are_shared(first: Details, second: Details) -> bool:
    """Tells whether two images show the same details, even if mirrored or turned on their side."""
    # Most copies are aligned, and need no search.
    if any(np.vdot(first.whole, view) > _MIN_CORRELATION for view in _orient(second.whole)):
        return True
    windows, window_positions = _cut_patches(first.middle, stride=1)
    for view in _orient(second.middle):
        patches, positions = _cut_patches(view, stride=_PATCH)
        best_windows = (patches @ windows.T).argmax(1)
        if _count_consistent(positions, window_positions[best_windows]) >= _MIN_MATCHES:
            return True
    return False


def _band_pass(image: Image.Image) -> np.ndarray:
    gray = np.asarray(image)
    return ndimage.gaussian_filter(gray, _NOISE_BLUR) - ndimage.gaussian_filter(gray, _SHADING_BLUR)


def _orient(square: np.ndarray) -> list[np.ndarray]:
    """Lists the eight rotations and reflections of a square."""
    return [np.rot90(side, turns) for turns in range(4) for side in (square, square[:, ::-1])]


def _cut_patches(square: np.ndarray, stride: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns patches of unit length ``[patches, pixels]``, and their complex positions."""
    margin = (_SIZE - _PATCH) % stride // 2
    grid = sliding_window_view(square, (_PATCH, _PATCH))[margin::stride, margin::stride]
    patches = grid.reshape(-1, _PATCH**2)
    lengths = np.linalg.norm(patches, axis=1, keepdims=True)
    offsets = margin + stride * np.arange(len(grid))
    return patches / np.where(lengths > 0, lengths, 1), np.add.outer(1j * offsets, offsets).ravel()


def _count_consistent(sources: np.ndarray, targets: np.ndarray) -> int:
    """Counts the most matches that one transform explains; each pair of matches proposes one."""
    first, second = np.triu_indices(len(sources), 1)
    factors = (targets[first] - targets[second]) / (sources[first] - sources[second])
    shifts = targets[first] - factors * sources[first]
    is_plausible = np.abs(factors - 1) < _MAX_DISTORTION
    predicted = factors[is_plausible, None] * sources + shifts[is_plausible, None]
    return int((np.abs(predicted - targets) <= _TOLERANCE).sum(1).max(initial=0))
