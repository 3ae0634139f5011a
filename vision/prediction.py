"""Labels for new images."""

import itertools
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np
from PIL import Image
from scipy import special

from ..core.guards import user_warnings
from . import classifier, folders
from .classifier import Classifier
from .image_files import images as decoder


class Prediction(NamedTuple):
    """The likeliest class of an image."""

    file: str | None  # None for an image that came as pixels
    label: str
    probability: float  # among the model's classes, of which it takes one to be right


def classify(
    model: Classifier | str | os.PathLike[str],
    images: Sequence[decoder.Source] | str | os.PathLike[str],
    *,
    on_error: Literal["raise", "skip"] = "raise",
) -> list[Prediction]:
    """Labels images by a classifier that `gossamer train vision` has trained.

    Args:
        model: its run folder, its file, a file of `gossamer quantize`, or the result of `load`.
        images: a file or a folder, or a list of files, folders, images of Pillow and arrays
            ``[height, width, channels]`` of uint8 or uint16. A folder stands for all images in it,
            at any depth.
        on_error: whether a file that cannot be read is an error, or is skipped with a warning.

    Returns:
        The file, the label and the probability of each image, in their order.

    Raises:
        ValueError: if there is no such model, a folder has no images, or an image is corrupt.

    Example:
        With a run of ``gossamer train vision --run runs/pets``::

            for file, label, probability in vision.classify("runs/pets", ["new.jpg"]):
                print(file, label, probability)
    """
    if on_error not in ("raise", "skip"):
        raise ValueError(f"`on_error` must be 'raise' or 'skip', got {on_error!r}.")
    if isinstance(images, Image.Image | np.ndarray):
        raise TypeError("`images` must be a list, as in classify(model, [image]).")
    sources = expand_folders([images] if isinstance(images, str | os.PathLike) else images)
    loaded = model if isinstance(model, Classifier) else classifier.load(model)
    return list(predict(loaded, sources, on_error=on_error))


def expand_folders(sources: Sequence[decoder.Source]) -> list[decoder.Source]:
    """Replaces each folder by the images in it; raises a ValueError if it has none."""
    expanded: list[decoder.Source] = []
    for source in sources:
        if not (isinstance(source, str | os.PathLike) and Path(source).is_dir()):
            expanded.append(source)
        elif files := folders.find_images(Path(source)):
            expanded += files
        else:
            suffixes = ", ".join(decoder.SUFFIXES)
            raise ValueError(f"{os.fspath(source)}: has no images, whose names end in {suffixes}.")
    return expanded


def predict(
    model: Classifier, sources: Sequence[decoder.Source], *, on_error: Literal["raise", "skip"]
) -> Iterator[Prediction]:
    """Yields the prediction for each image, a batch at a time; see `classify`."""
    batch_size = classifier.choose_batch_size(model, len(sources))
    inputs = _read_all(model, sources, on_error)
    while batch := list(itertools.islice(inputs, batch_size)):
        files, prepared = zip(*batch, strict=True)
        logits = classifier.compute_logits(model, prepared, batch_size)
        if not np.isfinite(logits).all():
            raise ValueError("the model's training diverged; train anew at a lower learning rate.")
        for file, row in zip(files, special.softmax(logits, axis=-1), strict=True):
            yield Prediction(file, model.class_names[row.argmax()], float(row.max()))


def _read_all(
    model: Classifier, sources: Sequence[decoder.Source], on_error: Literal["raise", "skip"]
) -> Iterator[tuple[str | None, np.ndarray]]:
    """Yields the name of each readable image, and the network's input."""
    options = model.config.data
    for source in sources:
        file = os.fspath(source) if isinstance(source, str | os.PathLike) else None
        try:
            image = decoder.read(source, options.image_rules, options.pixel_bits)
        except (OSError, ValueError) as error:
            if on_error == "raise":
                raise
            reason = f"{file}: {error.strerror}." if isinstance(error, OSError) else str(error)
            user_warnings.warn(reason)
            continue
        yield file, classifier.prepare(model, decoder.to_pixels(image, len(model.scale.mean)))
