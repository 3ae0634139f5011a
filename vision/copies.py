"""Copies and near copies among images.

A held-out image whose copy was trained on tests the network's memory, not what it has learned.
Three comparisons find copies:

    bytes        the same file under another name
    thumbnails   the same picture after it was scaled, compressed, brightened or mirrored
    features     of a pretrained network: a crop, or another shot of the same scene

The last two compare unit vectors by their cosine distance, within one class. Their limits were
chosen on the vegetables of the Grocery Store Dataset (M. Klasson et al., 2019) with ResNet-18.

Such look-alikes are kept on one side of a split. But they may be different images of one texture,
so they count as copies, in a warning or an interval, only if they have `shared_details`.
"""

import collections
import functools
import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image
from scipy import sparse
from scipy.sparse import csgraph

from . import augmentation, shared_details
from .image_files import images
from .image_files.image_rules import WHITE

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
# A texture has hundreds of look-alikes, and a comparison of details takes milliseconds. The search
# for an image's copies starts with the nearest, and ends after this many were different.
_MAX_MISMATCHES = 8
_CACHED_DETAILS = 4096  # images, of 32 kB each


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
            image = _read(file)
        except ValueError:
            continue
        readable.append(file)
        thumbnail = np.asarray(image.resize((_THUMBNAIL, _THUMBNAIL), Image.Resampling.BOX), "f4")
        thumbnails.append(_normalize(thumbnail - thumbnail.mean((0, 1))))
        if embed is not None:
            squares.append(augmentation.fill(np.asarray(image), _EMBEDDED))
    features = None
    if embed is not None and len(squares) > 1:
        features = np.stack([_normalize(row) for row in embed_all(embed, squares)])
    return Looks(readable, np.reshape(thumbnails, (-1, _THUMBNAIL, _THUMBNAIL, 3)), features)


def group(looks: Looks, digests: Sequence[str]) -> np.ndarray:
    """Numbers the images ``[images]`` so that chains of look-alikes share a number."""
    _, groups = np.unique(digests, return_inverse=True)
    total = len(groups)
    for rows, distances in _compare(looks, np.arange(total)):
        first, second = np.nonzero(distances < 1)
        links = np.ones(len(first), bool), (groups[rows[first]], groups[second])
        graph = sparse.csr_matrix(links, shape=(total, total))
        _, merged = csgraph.connected_components(graph, directed=False)
        groups = merged[groups]
    return groups


def confirm_groups(
    looks: Looks, groups: Sequence[list[Path]], held_out: set[Path]
) -> list[list[Path]]:
    """Splits the groups of look-alikes with several held-out images into chains of true copies."""
    groups = [files for files in groups if len(held_out.intersection(files)) > 1]
    number_of = {file: number for number, files in enumerate(groups) for file in files}
    group_of = np.array([number_of.get(file, -1) for file in looks.files], int)
    is_held_out = np.array([file in held_out for file in looks.files], bool)
    is_copy = _make_verifier(looks.files)

    chain_of = np.arange(len(looks.files))
    searched = pending = np.flatnonzero(is_held_out & (group_of >= 0))
    while len(pending):
        for row, neighbors in _list_neighbors(looks, pending, strictness=1):
            mismatches = 0
            for other in neighbors[group_of[neighbors] == group_of[row]]:
                if chain_of[other] == chain_of[row]:
                    continue
                if is_copy(row, other):
                    chain_of[chain_of == chain_of[other]] = chain_of[row]
                elif (mismatches := mismatches + 1) == _MAX_MISMATCHES:
                    break
        # A chain may lead through training images to further held-out ones.
        reached = np.flatnonzero(np.isin(chain_of, chain_of[searched]))
        searched, pending = reached, np.setdiff1d(reached, searched)

    chains = collections.defaultdict(list)
    for row in searched:
        chains[chain_of[row]].append(looks.files[row])
    return list(chains.values())


def find_near(looks: Looks, held_out: set[Path]) -> set[Path]:
    """Finds the held-out images of a class that are near copies of one that is not held out."""
    is_held_out = np.array([file in held_out for file in looks.files], bool)
    is_copy = _make_verifier(looks.files)
    found = set()
    for row, neighbors in _list_neighbors(looks, np.flatnonzero(is_held_out), _STRICT):
        trained = neighbors[~is_held_out[neighbors]]
        if any(is_copy(row, other) for other in trained[:_MAX_MISMATCHES]):
            found.add(looks.files[row])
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


def _read(file: Path) -> Image.Image:
    """Decodes an image; 16 bits are scaled by its own brightness, in which copies may differ."""
    image = images.decode(file.read_bytes(), least_side=2 * _EMBEDDED)
    if isinstance(image, Image.Image):
        return image
    # A percentile ignores hot pixels, and the factor leaves room for highlights.
    white = np.clip(2 * np.percentile(image, 99), 255, WHITE)
    return Image.fromarray(np.minimum(image * np.float32(255 / white), 255).astype(np.uint8))


def _make_verifier(files: Sequence[Path]) -> Callable[[int, int], bool]:
    """Makes a test of whether two of the files share details; it reads only those that it needs."""

    @functools.lru_cache(_CACHED_DETAILS)
    def read_details(row: int) -> shared_details.Details:
        return shared_details.extract(_read(files[row]))

    return lambda row, other: shared_details.are_shared(read_details(row), read_details(other))


def _list_neighbors(
    looks: Looks, chosen: np.ndarray, strictness: float
) -> Iterator[tuple[int, np.ndarray]]:
    """Yields each row of `chosen` with the rows of its look-alikes, the nearest first."""
    for rows, block in _compare(looks, chosen):
        for row, distances in zip(rows, block, strict=True):
            near = np.flatnonzero(distances < strictness)
            yield row, near[np.argsort(distances[near], kind="stable")]


def _compare(looks: Looks, chosen: np.ndarray) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yields some rows of `chosen`, and their distances ``[rows, images]``; below 1 is alike."""
    thumbnails = looks.thumbnails.reshape(-1, 3 * _THUMBNAIL**2)
    mirrored = looks.thumbnails[:, :, ::-1].reshape(thumbnails.shape)
    comparisons = [(x, thumbnails, _THUMBNAIL_DISTANCE) for x in (thumbnails, mirrored)]
    # The limit is zero if most images are equal, and thumbnails find those.
    if looks.features is not None and (limit := _choose_limit(looks.features)) > 0:
        comparisons.append((looks.features, looks.features, limit))
    for start in range(0, len(chosen), _BLOCK):
        rows = chosen[start : start + _BLOCK]
        distances = np.full((len(rows), len(thumbnails)), np.inf, np.float32)
        for left, right, limit in comparisons:
            distances = np.minimum(distances, (1 - left[rows] @ right.T) / limit)
        yield rows, distances


def _choose_limit(features: np.ndarray) -> float:
    """Chooses the distance of features below which two images of a class look alike."""
    sample = features[:: max(1, len(features) // _BLOCK)]
    distances = 1 - (sample @ sample.T)[np.triu_indices(len(sample), 1)]
    return min(_FEATURE_DISTANCE, _SHARE_OF_MEDIAN * float(np.median(distances)))


def embed_all(embed: Embed, squares: list[np.ndarray]) -> np.ndarray:
    """Computes features ``[images, channels]``, in batches of one shape."""
    padded = squares + [squares[-1]] * (-len(squares) % _BATCH)
    batches = (np.stack(padded[start : start + _BATCH]) for start in range(0, len(padded), _BATCH))
    return np.concatenate([embed(batch) for batch in batches])[: len(squares)]


def _normalize(vector: np.ndarray) -> np.ndarray:
    return vector / (np.linalg.norm(vector) or 1)


def _by_size(classes: Classes) -> dict[int, list[Path]]:
    sized = collections.defaultdict(list)
    for files in classes.values():
        for file in files:
            sized[file.stat().st_size].append(file)
    return sized
