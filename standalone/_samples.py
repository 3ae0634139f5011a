"""The batches that calibrate a model: from texts, images, recordings, or arrays by input name."""

import functools
from pathlib import Path

import jax
import numpy as np

from ..core.files import folder_walk, text_file
from ..speech import suffixes
from ..vision.image_files import images
from . import _array_samples, _batching, _text_samples
from ._batching import Samples
from ._images import ImageReader
from ._sounds import SoundReader
from ._sources import Source
from ._texts import TextReader

_MOST_IMAGES = 96
_SOUND_SECONDS = 20  # that are read of a recording: the frames of one batch
_KINDS = {
    TextReader: "a file with a text on each line, a table of texts",
    ImageReader: "a folder of images",
    SoundReader: "a folder of audio files",
}


def read_samples(path: Path, source: Source) -> Samples:
    """Reads batches in a fixed random order, so that the last ones, held out, are typical."""
    if not path.exists():
        raise ValueError(
            f"{path}: there is no such file or folder. Check the path passed as `--samples`."
        )
    inputs, reader = source.network.apply.inputs, source.reader
    if path.suffix.lower() == ".npz":
        apply, params = source.network
        # The models of the hub all have their batch first.
        run = None if reader else functools.partial(jax.jit(apply), params)
        samples = _array_samples.read(path, inputs, run)
    elif isinstance(reader, TextReader) and path.is_file():
        has_pairs = source.head is not None and source.head.takes_pairs
        samples = _text_samples.read(path, reader, inputs, has_pairs=has_pairs)
    elif isinstance(reader, ImageReader) and path.is_dir():
        samples = _read_images(path, reader)
    elif isinstance(reader, SoundReader) and path.is_dir():
        fixed_rows = _batching.find_fixed_rows(inputs, dict.fromkeys(reader.names, 0))
        samples = _read_sounds(path, reader, fixed_rows)
    else:
        raise ValueError(
            f"{path}: the calibration samples for this model must be {_describe(source)}."
        )
    if len(samples.batches) < 2:
        raise ValueError(f"{path}: too few calibration samples. Provide at least a few dozen.")
    return samples._replace(batches=_batching.choose(samples.batches, len(samples.batches)))


def _describe(source: Source) -> str:
    arrays = f"an .npz file with the arrays {', '.join(map(str, source.network.apply.inputs))}"
    if source.reader is None:
        return (
            f"{arrays}; for texts or images, give the model's name or folder instead of an ONNX "
            "file"
        )
    return f"{_KINDS[type(source.reader)]}, or {arrays}"


def _list_files(path: Path, extensions: tuple[str, ...], kind: str) -> list[Path]:
    visible = [file for file in folder_walk.list_files(path) if not file.name.startswith(".")]
    files = [file for file in visible if file.suffix.lower() in extensions]
    if not files:
        raise ValueError(
            f"{path}: the folder contains no {kind} with a supported file extension "
            f"({', '.join(extensions)})."
        )
    if others := folder_walk.count_by_suffix(sorted({*visible} - {*files})):
        text_file.tell(path, f"skipping files with unsupported extensions: {others}.")
    return files


def _read_images(path: Path, reader: ImageReader) -> Samples:
    files = _list_files(path, images.SUFFIXES, "images")
    batches = [batch for _, batch in reader.batches(_batching.choose(files, _MOST_IMAGES))]
    full = [batch for batch in batches if len(batch[reader.name]) > 1]
    batches = full if len(full) > 1 else batches
    return Samples(batches, _batching.count_rows(batches), len(files))


def _read_sounds(path: Path, reader: SoundReader, fixed_rows: int | None) -> Samples:
    files = _list_files(path, suffixes.RECORDINGS, "recordings")
    waveforms, frames = [], 0
    for file in _batching.choose(files, len(files)):
        waveforms.append(reader.prepare(file, _SOUND_SECONDS))
        frames += len(waveforms[-1]) // _batching.FRAME
        if frames > 2 * _batching.TOKENS:  # Cutting them to few lengths loses up to half.
            break
    lengths = np.array([len(waveform) for waveform in waveforms])
    padded = reader.stack(waveforms, int(lengths.max()))
    arrays = {name: padded[name] for name in reader.names}
    batches = _batching.cut_without_padding(arrays, lengths, fixed_rows)
    return Samples(batches, _batching.count_rows(batches), len(files))
