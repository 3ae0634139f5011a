"""Compares quantized Silero VAD, magika and wav2vec 2.0 with their float models on task accuracy.

    pip install '.[torch]' silero-vad magika
    python benchmarks/quantization/shipped_models.py MANIFEST FOLDER

MANIFEST is a table of English recordings with the columns `audio` and `text`; some short ones
calibrate, and others test. magika sorts the files of this Python installation, whose suffixes tell
their types. FOLDER gets the samples and the quantized files. The float models run in ONNX Runtime.
Other options go to the command, which prints its own figures and warnings.
"""

import argparse
import importlib.util
import json
import sysconfig
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import gossamer.benchmarks._harness  # which switches ONNX Runtime's telemetry off

# isort: split
import numpy as np
import onnxruntime
import soundfile

import gossamer
from gossamer.benchmarks._harness import plain_errors
from gossamer.cli import quantize
from gossamer.core.files import table_file
from gossamer.speech.audio.files import reading
from gossamer.speech.scoring.word_error import word_error_rate
from gossamer.standalone import _answers, _sources
from gossamer.standalone._sounds import WAVEFORM, SoundReader

RATE = 16_000
WAV2VEC = "facebook/wav2vec2-base-960h"
CALIBRATING_RECORDINGS, TESTED_RECORDINGS, LONGEST_SECONDS = 16, 40, 8
WINDOW, CONTEXT = 512, 64  # values of a step of Silero's detector, and those repeated before them
SPEECH_DECIBELS, NOISE_DECIBELS = -30, -20  # against the loudest window, and against the recording
FILE_TYPES = {
    ".py": "python",
    ".json": "json",
    ".md": "markdown",
    ".rst": "rst",
    ".html": "html",
    ".js": "javascript",
    ".css": "css",
    ".xml": "xml",
    ".yaml": "yaml",
    ".csv": "csv",
    ".png": "png",
    ".svg": "svg",
    ".gz": "gzip",
    ".so": "elf",
    ".pyc": "pythonbytecode",
    ".proto": "proto",
}
FILES_OF_A_TYPE = 40  # Every fifth calibrates, and the others test.
FILE_END, FILE_PADDING = 1024, 256  # the bytes that magika sees of each end, and its filler


class Recording(NamedTuple):
    """Speech at `RATE`, and its words in lower case."""

    waveform: np.ndarray
    text: str


class Trial(NamedTuple):
    """A model, its samples, and its score from 0 to 1 in float and after the command."""

    model: str | Path
    samples: Path
    measure: str
    score_float: Callable[[], float]
    score: Callable[[Any], float]  # of what `load_pretrained` gives


def read_recordings(manifest: Path) -> tuple[list[Recording], list[Recording]]:
    """Draws short recordings: those that calibrate, and those that test."""
    rows = [line.cells for line in table_file.read(manifest, ["audio", "text"])]
    number = CALIBRATING_RECORDINGS + TESTED_RECORDINGS
    recordings = []
    for i in np.random.default_rng(0).permutation(len(rows)):
        waveform = reading.read(manifest.parent / rows[i]["audio"], RATE)
        if len(waveform) <= LONGEST_SECONDS * RATE:
            recordings.append(Recording(waveform, rows[i]["text"].lower()))
        if len(recordings) == number:
            return recordings[:CALIBRATING_RECORDINGS], recordings[CALIBRATING_RECORDINGS:]
    raise ValueError(f"{manifest}: needs {number} recordings of {LONGEST_SECONDS} s or less.")


def find_package(name: str) -> Path:
    """Finds the folder of a package without importing it, which would need its dependencies."""
    spec = importlib.util.find_spec(name)
    if spec is None or spec.origin is None:
        raise ValueError(f"{name} is missing: pip install silero-vad magika")
    return Path(spec.origin).parent


def in_onnx_runtime(path: Path) -> Callable[[dict[str, np.ndarray]], Any]:
    """Opens a file as a function that answers like a loaded model."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(path, options)
    names = [output.name for output in session.get_outputs()]

    def run(inputs: dict[str, np.ndarray]) -> Any:
        outputs = session.run(names, inputs)
        return outputs[0] if len(names) == 1 else dict(zip(names, outputs, strict=True))

    return run


def mix_scene(recordings: Sequence[Recording]) -> tuple[np.ndarray, np.ndarray]:
    """Joins recordings with pauses of a second, in noise; tells which windows had speech."""
    generator, parts, is_speech = np.random.default_rng(0), [], []
    for waveform, _ in recordings:
        windows = np.pad(waveform, (RATE, -(len(waveform) + RATE) % WINDOW)).reshape(-1, WINDOW)
        powers = np.mean(windows**2, axis=1)
        is_speech.append(powers > powers.max() * 10 ** (SPEECH_DECIBELS / 10))
        deviation = waveform.std() * 10 ** (NOISE_DECIBELS / 20)
        parts.append(windows.ravel() + generator.normal(0, deviation, windows.size))
    return np.concatenate(parts).astype(np.float32), np.concatenate(is_speech)


def detect_voice(run: Callable[..., Any], scene: np.ndarray) -> tuple[np.ndarray, list[Any]]:
    """Streams a scene with the detector's own state; gives its probabilities, and all calls."""
    padded, state = np.pad(scene, (CONTEXT, 0)), np.zeros((2, 1, 128), np.float32)
    probabilities, calls = [], []
    for start in range(0, len(scene), WINDOW):
        window = padded[None, start : start + CONTEXT + WINDOW]
        calls.append({"input": window, "state": state, "sr": np.array(RATE)})
        outputs = run(calls[-1])
        state = outputs["stateN"]
        probabilities.append(outputs["output"].item())
    return np.array(probabilities), calls


def silero(manifest: Path, folder: Path) -> Trial:
    path, samples = find_package("silero_vad") / "data/silero_vad.onnx", folder / "silero.npz"
    exact = in_onnx_runtime(path)
    calibrating, tested = read_recordings(manifest)
    _, calls = detect_voice(exact, mix_scene(calibrating)[0])
    stacks: dict[str, Any] = {name: np.stack([call[name] for call in calls]) for name in calls[0]}
    np.savez(samples, **stacks)
    scene, is_speech = mix_scene(tested)

    def score(run: Callable[..., Any]) -> float:
        return float(np.mean((detect_voice(run, scene)[0] > 0.5) == is_speech))

    return Trial(
        path, samples, f"{len(is_speech):,} windows, accuracy", lambda: score(exact), score
    )


def read_file_ends(path: Path) -> np.ndarray:
    """Makes magika's input: the first and the last bytes, without the white space around them."""
    content = path.read_bytes()
    first, last = content.lstrip()[:FILE_END], content.rstrip()[-FILE_END:]
    filler = [FILE_PADDING] * (2 * FILE_END - len(first) - len(last))
    return np.array([*first, *filler, *last], np.int32)


def magika(manifest: Path, folder: Path) -> Trial:
    model_folder, samples = find_package("magika") / "models/standard_v3_3", folder / "magika.npz"
    types = json.loads((model_folder / "config.min.json").read_text())["target_labels_space"]
    roots = [Path(sysconfig.get_path(name)) for name in ("stdlib", "purelib")]
    found = sorted({x for root in roots for x in root.rglob("*") if x.suffix in FILE_TYPES})
    generator, files = np.random.default_rng(0), []
    for suffix in FILE_TYPES:
        alike = [x for x in found if x.suffix == suffix and x.is_file()]
        alike = [x for x in alike if 100 < x.stat().st_size < 10**7]
        files += [alike[i] for i in generator.permutation(len(alike))[:FILES_OF_A_TYPE]]
    inputs = np.stack([read_file_ends(path) for path in files])
    labels = np.array([types.index(FILE_TYPES[path.suffix]) for path in files])
    is_tested = np.arange(len(files)) % 5 > 0
    np.savez(samples, bytes=inputs[~is_tested])

    def score(run: Callable[..., Any]) -> float:
        answers = [run({"bytes": row[None]}).argmax() for row in inputs[is_tested]]
        return float(np.mean(answers == labels[is_tested]))

    path, measure = model_folder / "model.onnx", f"{is_tested.sum()} files, accuracy"
    return Trial(path, samples, measure, lambda: score(in_onnx_runtime(path)), score)


def wav2vec2(manifest: Path, folder: Path) -> Trial:
    (samples := folder / "recordings").mkdir(exist_ok=True)
    calibrating, tested = read_recordings(manifest)
    for i, (waveform, _) in enumerate(calibrating):
        soundfile.write(samples / f"{i}.flac", waveform, RATE)
    waveforms, texts = zip(*tested, strict=True)

    def rate(transcripts: Sequence[str]) -> float:
        return word_error_rate(texts, [text.lower() for text in transcripts]).rate

    def score_float() -> float:
        """Each recording has its own length here, without the padding of a loaded model."""
        path, _, reader, head, _ = _sources.open_source(WAV2VEC)
        assert isinstance(reader, SoundReader)
        assert head is not None
        run = in_onnx_runtime(path)
        logits = (run({WAVEFORM: reader.prepare(x)[None]})[0] for x in waveforms)
        return rate([_answers.decode_ctc(x, head.labels) for x in logits])

    measure = f"{sum(len(text.split()) for text in texts)} words, error rate"
    return Trial(WAV2VEC, samples, measure, score_float, lambda x: rate(x.transcribe(waveforms)))


def main() -> None:
    trials = {trial.__name__: trial for trial in (silero, magika, wav2vec2)}
    parser = argparse.ArgumentParser(description="Shipped models in four bits.")
    parser.add_argument("manifest", type=Path)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--models", nargs="+", choices=trials, default=[*trials])
    options, of_command = parser.parse_known_args()
    options.folder.mkdir(parents=True, exist_ok=True)
    for name in options.models:
        trial = trials[name](options.manifest, options.folder)
        output = options.folder / f"{name}.safetensors"
        words = trial.model, "--samples", trial.samples, "--output", output, *of_command
        quantize.main([*map(str, words)])
        scores = trial.score_float(), trial.score(gossamer.load_pretrained(output))
        print(f"| {name} | {trial.measure} | {100 * scores[0]:.1f} | {100 * scores[1]:.1f} |")


if __name__ == "__main__":
    plain_errors.run(main)
