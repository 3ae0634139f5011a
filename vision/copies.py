"""Copies and near copies among images.

A held-out image whose copy was trained on tests the network's memory, not what it has learned.
Three comparisons find copies:

    bytes        the same file under another name
    thumbnails   the same picture after it was scaled, compressed, brightened or mirrored
    features     of a pretrained network: a crop, or another shot of the same scene

The last two compare unit vectors by their cosine distance, within one class. Their limits were
chosen on the vegetables of the Grocery Store Dataset (M. Klasson et al., 2019) with ResNet-18.
"""

import collections
import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image
from scipy import sparse
from scipy.sparse import csgraph

from ..core.files import images
from . import augmentation

Embed = Callable[[np.ndarray], np.ndarray]  # uint8 [images, size, size, 3] -> [images, channels]
Classes = Mapping[str, Sequence[Path]]  # the files of each class

_THUMBNAIL = 16  # pixels of a side
_EMBEDDED = 96  # pixels of a side; it takes a third of the time of the 160 that are trained on
_BATCH = 16  # images that pass the network together
_BLOCK = 512  # images that are compared with all others at once
# Half the size at a JPEG quality of 50 is within 0.003; other shots of a shelf are beyond 0.02.
_THUMBNAIL_DISTANCE = 0.0075
# Cropping a tenth, or turning by 5 degrees, moves features by up to 0.15. Where a whole class looks
# alike that says little, so the distance must also be a small share of the class's median one.
_FEATURE_DISTANCE = 0.15
_SHARE_OF_MEDIAN = 1 / 3
# Keeping two different images together does no harm, but a false warning does. At this share of
# the limits, fewer than 2% of the authors' test photographs count as copies of their training ones.
_STRICT = 2 / 3


class Looks(NamedTuple):
    """What the readable images of one class are compared by."""

    files: list[Path]
    thumbnails: np.ndarray  # [images, height, width, 3], each of unit length, or zero if blank
    features: np.ndarray | None  # [images, channels], likewise; None without a network


def digest(file: Path) -> str:
    """Digests the bytes of a file to 48 bits, which tell millions of images apart."""
    return hashlib.sha256(file.read_bytes()).hexdigest()[:12]


def describe(files: Sequence[Path], embed: Embed | None = None) -> Looks:
    """Reads the images of a class; corrupt ones are passed over, for `records` to report."""
    readable, thumbnails, squares = [], [], []
    for file in files:
        try:
            image = images.decode(file.read_bytes(), least_side=2 * _EMBEDDED)
        except ValueError:
            continue
        readable.append(file)
        thumbnail = np.asarray(image.resize((_THUMBNAIL, _THUMBNAIL), Image.Resampling.BOX), "f4")
        thumbnails.append(_normalize(thumbnail - thumbnail.mean((0, 1))))
        if embed is not None:
            squares.append(augmentation.fill(np.asarray(image), _EMBEDDED))
    features = _embed_all(embed, squares) if embed is not None and len(squares) > 1 else None
    return Looks(readable, np.reshape(thumbnails, (-1, _THUMBNAIL, _THUMBNAIL, 3)), features)


def group(looks: Looks, digests: Sequence[str]) -> np.ndarray:
    """Numbers the images ``[images]`` so that chains of copies and near copies share a number."""
    _, groups = np.unique(digests, return_inverse=True)
    total = len(groups)
    for rows, is_near in _compare(looks, np.arange(total), 1.0):
        first, second = np.nonzero(is_near)
        links = np.ones(len(first), bool), (groups[rows[first]], groups[second])
        graph = sparse.csr_matrix(links, shape=(total, total))
        _, merged = csgraph.connected_components(graph, directed=False)
        groups = merged[groups]
    return groups


def find_near(looks: Looks, held_out: set[Path]) -> set[Path]:
    """Finds the held-out images of a class that are near copies of one that is not held out."""
    is_held_out = np.array([file in held_out for file in looks.files], bool)
    found = set()
    for rows, is_near in _compare(looks, np.flatnonzero(is_held_out), _STRICT):
        found.update(looks.files[row] for row in rows[is_near[:, ~is_held_out].any(1)])
    return found


def find_identical(train: Classes, test: Classes) -> set[Path]:
    """Finds the test files with the bytes of a training file, of whatever class."""
    trained, tested = _by_size(train), _by_size(test)
    found = set()
    for size in trained.keys() & tested.keys():  # Other files need not be read.
        known = set(map(digest, trained[size]))
        found.update(file for file in tested[size] if digest(file) in known)
    return found


def word_warning(number: int, total: int, example: str | Path) -> str:
    """Words the warning of copies across splits."""
    return (
        f"{number:,} of {total:,} held-out images, such as {example}, are copies or near copies of "
        "training images, which distorts the accuracy; keep such images in one split."
    )


def _compare(
    looks: Looks, chosen: np.ndarray, strictness: float
) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yields some rows of `chosen`, and ``[rows, images]`` whether two images are near copies."""
    thumbnails = looks.thumbnails.reshape(-1, 3 * _THUMBNAIL**2)
    mirrored = looks.thumbnails[:, :, ::-1].reshape(thumbnails.shape)
    comparisons = [(x, thumbnails, _THUMBNAIL_DISTANCE) for x in (thumbnails, mirrored)]
    if looks.features is not None:
        comparisons.append((looks.features, looks.features, _choose_limit(looks.features)))
    for start in range(0, len(chosen), _BLOCK):
        rows = chosen[start : start + _BLOCK]
        is_near = np.zeros((len(rows), len(thumbnails)), bool)
        for left, right, limit in comparisons:
            is_near |= 1 - left[rows] @ right.T < strictness * limit
        yield rows, is_near


def _choose_limit(features: np.ndarray) -> float:
    """Chooses the distance of features below which two images of a class are near copies."""
    sample = features[:: max(1, len(features) // _BLOCK)]
    distances = 1 - (sample @ sample.T)[np.triu_indices(len(sample), 1)]
    return min(_FEATURE_DISTANCE, _SHARE_OF_MEDIAN * float(np.median(distances)))


def _embed_all(embed: Embed, squares: list[np.ndarray]) -> np.ndarray:
    """Computes unit features ``[images, channels]``, in batches of one shape."""
    padded = squares + [squares[-1]] * (-len(squares) % _BATCH)
    batches = (np.stack(padded[start : start + _BATCH]) for start in range(0, len(padded), _BATCH))
    features = np.concatenate([embed(batch) for batch in batches])[: len(squares)]
    return np.stack([_normalize(row) for row in features])


def _normalize(vector: np.ndarray) -> np.ndarray:
    return vector / (np.linalg.norm(vector) or 1)


def _by_size(classes: Classes) -> dict[int, list[Path]]:
    sized = collections.defaultdict(list)
    for files in classes.values():
        for file in files:
            sized[file.stat().st_size].append(file)
    return sized
