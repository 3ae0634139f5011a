"""Images as array_record files: folders of images, and the data sets of tensorflow-datasets.

Images are stored as their files are and decoded on access; small ones are kept. A prepared folder
is written atomically.  For a user's images its name holds a digest of their files, so that changed
images are never mistaken for prepared ones.
"""

import contextlib
import dataclasses
import functools
import hashlib
import json
import os
import pathlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import cattrs
import numpy as np

from ..core.files import data_folder, record_folder, whole_file
from ..core.guards import paths, user_warnings
from . import prepared_sets, scales
from ._rows import SPLITS, class_names, generate
from ._rows import decode as decode
from .cropping import Picture
from .folders import Row
from .folders import list_images as list_images
from .image_data import Depth
from .image_files import images
from .image_files.image_rules import CURRENT_RULES, ImageRules
from .image_files.jpeg_parts import Jpeg
from .prepared_sets import PreparedSet
from .scales import Scale

KEPT_BYTES = 2**29  # of the decoded images of a split, of which each has an equal share
_DRAWN_ONE_IN = 10  # images, for the test of a set that has none
_MEASURED_IMAGES = 1000  # evenly spaced; the error of their mean is 3% of a deviation at most


class Opened(NamedTuple):
    """A prepared data set."""

    splits: Mapping[str, tuple[Callable[[int], np.ndarray], np.ndarray]]  # reader and labels
    class_names: tuple[str, ...]


def fetch(read: Callable[[int], np.ndarray], index: int) -> bytes | np.ndarray:
    """Gets an image from its storage, and leaves a record's decoding to `open_fetched`."""
    return read.fetch(index) if isinstance(read, _Reader) else read(index)


def open_fetched(
    read: Callable[[int], np.ndarray],
    index: int,
    fetched: bytes | np.ndarray,
    crop_size: int | None,
) -> Picture:
    """Returns the pixels of a fetched image; for a crop, any form that `cropping` accepts."""
    if isinstance(fetched, np.ndarray):
        return fetched
    assert isinstance(read, _Reader)
    return read.decode(index, fetched, crop_size)


def open_with_rows(
    path: str | os.PathLike[str],
    data_dir: str | os.PathLike[str],
    on_error: Literal["raise", "skip"],
    rules: ImageRules = CURRENT_RULES,
    held_out: Sequence[str] | None = None,
) -> tuple[Opened, list[Row]]:
    """Prepares a folder of images if need be, opens it, and lists each record's file in order."""
    path = pathlib.Path(path).resolve()
    rows = list_images(path, rules, held_out)
    name = f"{path.name}-{_digest(rows, on_error, rules)}"
    write = functools.partial(generate, rows, on_error, rules)
    stored = record_folder.store(name, write, data_dir, compress=False)  # as most files are already
    skipped = stored.skipped
    if skipped:
        reasons = "".join(f"\n  {message}" for message in skipped[:3])
        user_warnings.warn(f"Left out {len(skipped)} of {len(rows)} images:{reasons}")
    kept = [row for row in rows if not any(x.startswith(f"{row.path}: ") for x in skipped)]
    sources = {split: stored.open(split) for split in SPLITS}
    opened = {
        split: (
            _Reader(source, 3, {}, rules, depth_file=stored.path / f"depth-{split}.json"),
            _labels(stored.path, split, source),
        )
        for split, source in sources.items()
    }
    return Opened(opened, class_names(rows)), kept


def open_named(
    name: str,
    splits: Mapping[str, str],
    data_dir: str | os.PathLike[str],
    rules: ImageRules = CURRENT_RULES,
) -> Opened:
    """Prepares a data set of tensorflow-datasets if needed, and opens it; ValueError on failure.

    `splits` maps our split names to theirs.
    """
    tfds = data_folder.import_tfds()
    with data_folder.plain_failures(name, data_dir):
        options: Any = {"data_dir": paths.plain_path(data_dir), "file_format": "array_record"}
        builder = data_folder.prepare(lambda: tfds.builder(name, **options))
    return open_prepared(prepared_sets.read(pathlib.Path(builder.data_dir)), rules, splits)


def open_prepared(
    prepared: PreparedSet, rules: ImageRules, splits: Mapping[str, str] | None = None
) -> Opened:
    """Opens a set of tensorflow-datasets; `splits` maps our split names to theirs.

    By default the test is the first held-out split that has labels, or else a tenth of each class.
    """

    def open_split(split: str) -> tuple[_Reader, np.ndarray]:
        source = prepared.open(split)
        source.check_pixels(rules)
        return _Reader(source, prepared.num_channels, {}, rules), source.labels.copy()

    def open_labeled(*names: str) -> tuple[_Reader, np.ndarray]:
        if not (found := prepared.match_splits(names)):
            raise ValueError(
                f"{prepared.folder}: must have a split {names[0]}, got {sorted(prepared.splits)}; "
                "take a set for training, or a folder of images."
            )
        reader, labels = open_split(found[0])
        if not len(labels):
            raise ValueError(f"{prepared.folder}: {found[0]} is empty; prepare this set again.")
        if labels.min() < 0:  # which stands for no label
            raise ValueError(
                f"{prepared.folder}: {found[0]} has images without a label; take another set."
            )
        return reader, labels

    if splits is not None:
        return Opened({ours: open_labeled(x) for ours, x in splits.items()}, prepared.class_names)
    reader, labels = train = open_labeled("train", "training")
    held_out = map(open_split, prepared.list_held_out(rules))
    test = next((split for split in held_out if split[1].min() >= 0), None)
    if test is None:
        by_class = np.argsort(labels, kind="stable")
        drawn = np.sort(by_class[::_DRAWN_ONE_IN])
        parts = np.setdiff1d(by_class, drawn), drawn
        train, test = ((reader._replace(chosen=part), labels[part]) for part in parts)
    return Opened({"train": train, "test": test}, prepared.class_names)


def split_depends_on_rules(prepared: PreparedSet) -> bool:
    """Tells whether the editions of the rules may choose different test sets."""
    earlier = prepared.list_held_out(ImageRules.V0_7)
    if earlier == prepared.list_held_out(CURRENT_RULES):
        return False
    return all(prepared.open(split).labels.min() < 0 for split in earlier)


class _Reader(NamedTuple):
    """The `Decoder` of images in array_record files."""

    source: Sequence[dict[str, Any]]
    num_channels: int
    kept: dict[int, np.ndarray]
    rules: ImageRules
    pixel_bits: int | None = None  # by which 16-bit files are reduced to 8, if at all
    chosen: np.ndarray | None = None  # the records of this split, if not all
    depth_file: pathlib.Path | None = None  # keeps the `Depth` of a folder's split

    def __call__(self, index: int) -> np.ndarray:
        """The decoded image of a record, ``[height, width, num_channels]``."""
        image = open_fetched(self, index, self.fetch(index), crop_size=None)
        assert isinstance(image, np.ndarray)
        return image

    def with_rules(self, rules: ImageRules, pixel_bits: int | None) -> "_Reader":
        """See `Decoder.with_rules`."""
        if (self.rules, self.pixel_bits) == (rules, pixel_bits):
            return self
        return self._replace(rules=rules, pixel_bits=pixel_bits, kept={})

    def measure_depth(self) -> Depth:
        """See `Decoder.measure_depth`."""
        if isinstance(self.source, prepared_sets.Examples) and not self.source.is_deep:
            return Depth(0, None)
        reader = self._replace(rules=CURRENT_RULES, pixel_bits=None, kept={})
        total = len(reader.source if reader.chosen is None else reader.chosen)
        sample = np.linspace(0, total - 1, min(total, _MEASURED_IMAGES)).astype(int).tolist()

        def measure() -> tuple[float, Any]:
            files = (reader.source[reader.find_record(index)]["image"] for index in sample)
            share = sum(map(images.is_deep, files)) / len(sample)
            scale = scales.measure(map(reader, sample)) if share > 0.5 else None
            return share, scale and dataclasses.asdict(scale)

        share, scale = _remember(self.depth_file, measure) if self.depth_file else measure()
        return Depth(share, cattrs.structure(scale, Scale) if scale else None)

    def fetch(self, index: int) -> bytes | np.ndarray:
        """Returns an image's file, or its pixels if they are kept."""
        record = self.find_record(index)
        return self.kept[record] if record in self.kept else self.source[record]["image"]

    def decode(self, index: int, content: bytes, crop_size: int | None) -> Picture:
        """Returns the pixels of an image's file.

        With `crop_size`, an image in color that is too large to be kept stays Pillow's, which
        spares copying all its pixels. An ordinary JPEG that will be cropped even stays encoded.
        """
        is_color_crop = crop_size is not None and self.num_channels == 3
        if crop_size is not None and is_color_crop:
            jpeg = Jpeg.open(content)
            if jpeg and max(jpeg.size) > crop_size and not self._is_kept(jpeg.size):
                return jpeg
        if isinstance(self.source, prepared_sets.Examples):
            picture = self.source.decode(content, self.rules, self.pixel_bits)
        else:
            picture = images.decode(content, self.rules, pixel_bits=self.pixel_bits)
        if isinstance(picture, np.ndarray):
            is_kept = self._is_kept(picture.shape[:2], picture.itemsize)
        else:
            is_kept = self._is_kept(picture.size)
        if is_color_crop and not is_kept:
            return picture
        pixels = images.to_pixels(picture, self.num_channels)
        if is_kept:
            self.kept[self.find_record(index)] = pixels
        return pixels

    def find_record(self, index: int) -> int:
        """Returns the number of an image's record."""
        return int(index if self.chosen is None else self.chosen[index])

    def _is_kept(self, size: tuple[int, ...], itemsize: int = 1) -> bool:
        """Tells whether a whole split of images of this size would fit into `KEPT_BYTES`."""
        return size[0] * size[1] * itemsize * self.num_channels * len(self.source) <= KEPT_BYTES

    def __reduce__(self) -> Any:  # for another process, which keeps images of its own
        return _Reader, tuple(self._replace(kept={}))


def _labels(folder: pathlib.Path, split: str, source: Sequence[dict[str, Any]]) -> np.ndarray:
    """All labels ``[len]``. The first time they take a pass over the split, and are then kept."""

    def read() -> list[int]:
        return [int(source[i]["label"]) for i in range(len(source))]

    return np.asarray(_remember(folder / f"labels-{split}.json", read), np.int32)


def _remember(file: pathlib.Path, compute: Callable[[], Any]) -> Any:
    """Returns the JSON value in a file, which is computed and written if it is missing."""
    try:
        return json.loads(file.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        value = compute()
    with contextlib.suppress(OSError):  # a folder that others prepared
        whole_file.write_text(file, json.dumps(value))
    return value


def _digest(rows: Sequence[Row], on_error: str, rules: ImageRules) -> str:
    """A digest of the image files' paths, sizes and modification times."""
    digest = hashlib.sha256(on_error.encode())
    # Records hold the files' bytes, so the rules decide only which files are skipped. Those of
    # 0.5.0 add nothing, so that the folders which it prepared stay in use.
    if on_error == "skip" and rules != ImageRules.V0_5:
        edition = min(rules, ImageRules.V0_7)  # Later ones skip alike.
        digest.update(edition.name.encode())
    for row in rows:
        state = row.path.stat()
        digest.update(f"{row} {state.st_size} {state.st_mtime_ns}".encode())
    return digest.hexdigest()[:16]
