"""The batches that calibrate a model, from texts, a folder of images, or arrays by input name.

They have no padding, whose rows would count in the Gram matrices like those of real tokens. Texts
are cut to one of a few lengths instead.
"""

import zipfile
from pathlib import Path

import numpy as np

from ...files import text_file
from ._images import ImageReader
from ._sources import Source
from ._texts import MASK, Batch, TextReader

_TOKENS, _BATCH_TOKENS = 20_000, 1024  # of all batches, and of one
_MOST_TEXTS, _MOST_IMAGES, _MOST_ROWS = 5000, 96, 1024
_LEAST_BATCHES = 4  # of each length; smaller ones are made of few samples
_LENGTH_QUANTILES = 0.1, 0.5, 0.85
_BATCH_ELEMENTS = 2**19  # of a batch of arrays: about four images
_IMAGE_SUFFIXES = ".jpg", ".jpeg", ".png", ".webp", ".bmp", ".gif", ".tif", ".tiff", ".avif"


def read_batches(path: Path, source: Source) -> list[Batch]:
    """Batches in a fixed random order, so that the last ones, which are held out, are typical."""
    if not path.exists():
        raise ValueError(f"{path}: there is no such file or folder of samples.")
    if path.suffix.lower() == ".npz":
        batches = _cut_arrays(_read_arrays(path, source), source)
    elif isinstance(source.reader, TextReader) and path.is_file():
        has_pairs = source.head is not None and source.head.kind == "score"
        batches = _cut_arrays(_read_texts(path, source.reader, has_pairs), source)
    elif isinstance(source.reader, ImageReader) and path.is_dir():
        batches = _read_images(path, source.reader)
    else:
        raise ValueError(f"{path}: the samples of this model must be {_describe(source)}.")
    if len(batches) < 2:
        raise ValueError(f"{path}: has too few samples; give at least some dozens.")
    return _choose(batches, len(batches))


def _describe(source: Source) -> str:
    arrays = f"an .npz file with the arrays {', '.join(map(str, source.network.apply.inputs))}"
    if source.reader is None:
        return f"{arrays}; for texts or images, give the model's name or folder"
    is_text = isinstance(source.reader, TextReader)
    return f"{'a file with a text on each line' if is_text else 'a folder of images'}, or {arrays}"


def _choose(items: list, number: int) -> list:
    return [items[i] for i in np.random.default_rng(0).permutation(len(items))[:number]]


def _read_texts(path: Path, reader: TextReader, has_pairs: bool) -> Batch:
    """The tokens of a text on each line; for a reranker, of a query, a tab and a passage."""
    lines = [line for line in text_file.read_text(path).splitlines() if line.strip()]
    if not lines:
        raise ValueError(f"{path}: has no texts; write one on each line.")
    texts = [tuple(x.split("\t", 1)) if has_pairs and "\t" in x else x for x in lines]
    encodings = reader.encode(_choose(texts, _MOST_TEXTS))
    longest = max(map(len, encodings))
    mask = np.arange(longest) < np.array([len(x) for x in encodings])[:, None]
    return {MASK: mask} | reader.stack(encodings, len(encodings), longest)


def _read_images(path: Path, reader: ImageReader) -> list[Batch]:
    files = sorted(
        file
        for file in path.rglob("*")
        if file.suffix.lower() in _IMAGE_SUFFIXES and not file.name.startswith(".")
    )
    if not files:
        raise ValueError(f"{path}: has no images, such as .jpg or .png files.")
    batches = [batch for _, batch in reader.batches(_choose(files, _MOST_IMAGES))]
    full = [batch for batch in batches if len(batch[reader.name]) > 1]
    return full if len(full) > 1 else batches


def _read_arrays(path: Path, source: Source) -> Batch:
    """The arrays of a file, [samples, ...] each."""
    try:
        with np.load(path) as file:
            arrays = dict(file)
    except (EOFError, TypeError, ValueError, zipfile.BadZipFile) as error:
        raise ValueError(f"{path}: is no file of arrays; write it by `numpy.savez`.") from error
    wanted = source.network.apply.inputs
    if len(arrays) == len(wanted) == 1:  # whatever its name
        arrays = dict(zip([wanted[0].name], arrays.values(), strict=True))
    sizes = {len(arrays[x.name]) if np.ndim(arrays.get(x.name, 0)) else 0 for x in wanted}
    if 0 in sizes or len(sizes) > 1:
        found = ", ".join(f"{name} {list(x.shape)}" for name, x in arrays.items())
        raise ValueError(
            f"{path}: must have {', '.join(map(str, wanted))}, with the same number of samples on "
            f"their first axes, got {found or 'nothing'}."
        )
    arrays = {x.name: arrays[x.name] for x in wanted}
    for name, x in arrays.items():
        if x.dtype.kind not in "biuf" or not np.isfinite(x).all():
            raise ValueError(f"{path}: {name} must be finite numbers; leave out the other samples.")
    return arrays


def _cut_arrays(arrays: Batch, source: Source) -> list[Batch]:
    wanted = source.network.apply.inputs
    shapes = [x.shape or ("any", "any") for x in wanted]
    fixed_rows = next((shape[0] for shape in shapes if isinstance(shape[0], int)), None)
    names = [x.name for x in wanted]
    has_open_lengths = all(len(shape) == 2 and isinstance(shape[1], str) for shape in shapes)
    if has_open_lengths and (lengths := _find_lengths(arrays)) is not None:
        return _without_padding({name: arrays[name] for name in names}, lengths, fixed_rows)
    number = len(arrays[names[0]])
    chosen = _choose(list(range(number)), _MOST_ROWS)
    largest = max(arrays[name][0].size for name in names)
    rows = fixed_rows or max(min(_BATCH_ELEMENTS // max(largest, 1), len(chosen) // 10), 1)
    starts = range(0, len(chosen) - rows + 1, rows)
    return [{name: arrays[name][chosen[i : i + rows]] for name in names} for i in starts]


def _find_lengths(arrays: Batch) -> np.ndarray | None:
    """[samples] if the arrays are tokens with a mask, and padded at their ends."""
    if MASK not in arrays or any(
        x.ndim != 2 or x.shape != arrays[MASK].shape for x in arrays.values()
    ):
        return None
    lengths = np.sum(arrays[MASK] > 0, axis=1)
    is_token = np.arange(arrays[MASK].shape[1]) < lengths[:, None]
    return lengths if np.array_equal(arrays[MASK] > 0, is_token) else None


def _without_padding(arrays: Batch, lengths: np.ndarray, fixed_rows: int | None) -> list[Batch]:
    """Each text is cut to the longest of a few lengths that it has, and keeps its closing token."""
    cuts = np.unique(np.quantile(lengths, _LENGTH_QUANTILES, method="lower"))
    groups = np.searchsorted(cuts, lengths, side="right") - 1
    batches = []
    for group, length in enumerate(cuts):
        texts = np.flatnonzero(groups == group)
        rows = fixed_rows or max(
            min(_BATCH_TOKENS // max(length, 1), len(texts) // _LEAST_BATCHES), 1
        )
        for start in range(0, len(texts) - rows + 1, rows) if length else ():
            chosen = texts[start : start + rows]
            columns = np.tile(np.arange(length), (rows, 1))
            columns[:, -1] = lengths[chosen] - 1
            batches.append({name: x[chosen[:, None], columns] for name, x in arrays.items()})
    batches = _choose(batches, len(batches))
    tokens = np.cumsum([next(iter(batch.values())).size for batch in batches])
    return batches[: max(int(np.searchsorted(tokens, _TOKENS)) + 1, 2)]
