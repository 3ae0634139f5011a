"""The recordings and photographs of `speech/loaders.py`, made from bundled ones."""

import io
from collections.abc import Sequence
from pathlib import Path

import av
import numpy as np
import soundfile
from PIL import Image
from sklearn.datasets import load_sample_images

from ... import speech

RATE = 8000  # Hz
_M4A_RATE = 16_000  # Hz
_LETTERS_PER_SECOND = 14  # of read English
_SENTENCE = "the quick brown fox jumps over the lazy dog and then runs back home "
_JPEG_QUALITY = 90


def draw_seconds(number: int, mean: float) -> np.ndarray:
    """Draws durations with a long tail, as the turns of conversations have."""
    return np.random.default_rng(number).gamma(2, mean / 2, number).clip(0.4, 5 * mean).round(3)


def make_text(seconds: float) -> str:
    """Returns a text that takes about so long to say."""
    letters = max(1, int(_LETTERS_PER_SECOND * seconds))
    return (_SENTENCE * (1 + letters // len(_SENTENCE)))[:letters].strip()


def join_prompts() -> np.ndarray:
    """Returns the bundled speech as one waveform at `RATE`."""
    return np.concatenate([x.waveform for x in speech.open_data("prompts").train])


def write_recordings(folder: Path, sound: np.ndarray, seconds: np.ndarray) -> Path:
    """Writes a FLAC file for each duration, cut from `sound`; returns their manifest."""
    folder.mkdir()
    generator, lines = np.random.default_rng(0), ["audio\ttext\tsplit\n"]
    for number, duration in enumerate(seconds):
        samples = round(duration * RATE)
        start = generator.integers(len(sound) - samples)
        soundfile.write(folder / f"{number}.flac", sound[start : start + samples], RATE)
        lines.append(f"{number}.flac\t{make_text(duration)}\ttrain\n")
    (folder / "all.tsv").write_text("".join(lines), encoding="utf-8")
    return folder / "all.tsv"


def write_m4a(path: Path, sound: np.ndarray, seconds: int) -> None:
    """Writes one long recording of `sound`, repeated; its pitch does not matter."""
    samples = np.resize(sound, (1, seconds * _M4A_RATE))
    frame = av.AudioFrame.from_ndarray(samples, format="fltp", layout="mono")
    frame.sample_rate, frame.pts = _M4A_RATE, 0
    with av.open(path, "w") as file:
        stream = file.add_stream("aac", rate=_M4A_RATE, options={"aac_coder": "fast"})
        stream.layout, stream.bit_rate = "mono", 24_000
        file.mux(stream.encode(frame) + stream.encode(None))


def write_segments(recording: Path, starts: Sequence[float], seconds: float) -> Path:
    """Writes a manifest of segments beside their recording, and returns it."""
    rows = [f"{recording.name}\t{x}\t{x + seconds}\tgood day\ttrain\n" for x in starts]
    manifest = recording.with_suffix(f".{len(rows)}.tsv")
    manifest.write_text("audio\tstart\tend\ttext\tsplit\n" + "".join(rows), encoding="utf-8")
    return manifest


def write_photographs(folder: Path, number: int, size: tuple[int, int]) -> None:
    """Writes JPEG files of about `size`, in ``train/CLASS``, and one of noise in ``test``.

    They are parts of scikit-learn's two photographs, mirrored at their edges, so that a large file
    has as much detail for each pixel as a small one. Half of them have subsampled colors.
    """
    generator, (width, height) = np.random.default_rng(0), size
    margins = (0, 2 * height), (0, 2 * width), (0, 0)
    sources = [np.pad(x, margins, "reflect") for x in load_sample_images().images]
    for index in range(number):
        columns, rows = (generator.uniform(0.9, 1.1, 2) * size).astype(int)
        left, top = generator.integers(size)
        picture = Image.fromarray(sources[index % 2][top : top + rows, left : left + columns])
        file = io.BytesIO()
        picture.save(file, "JPEG", quality=_JPEG_QUALITY, subsampling=2 * (index // 2 % 2))
        path = folder / f"train/{index % 2}/{index}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(file.getvalue())
    (folder / "test/0").mkdir(parents=True)
    noise = generator.integers(256, size=(64, 64, 3), dtype=np.uint8)
    Image.fromarray(noise).save(folder / "test/0/noise.jpg")
