"""Compares `gossamer quantize` with ONNX Runtime's quantizers on ten Hugging Face Hub models.

    pip install '.[torch]' sympy psutil
    python benchmarks/quantization/hub_models.py INPUTS FOLDER

INPUTS has the clones that docs/experiments/inputs.md lists. FOLDER keeps the quantized files and
the results, so that the command goes on after an interruption. All quantizers get the same samples.
Times are processor times on one core, by turns. Linux only.
"""

import argparse
import dataclasses
import functools
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import gossamer.benchmarks._harness  # noqa: F401, which switches ONNX Runtime's telemetry off

# isort: split
import jax
import numpy as np

from gossamer import load_pretrained
from gossamer.benchmarks._harness import hub_tasks, onnx_peers, plain_errors
from gossamer.benchmarks._harness.onnx_peers import as_feed
from gossamer.benchmarks._harness.results import Results
from gossamer.benchmarks._harness.turns import alternate
from gossamer.core.quantization.files import onnx_file
from gossamer.core.quantization.pretrained import _divergence
from gossamer.standalone import _samples, _sources
from gossamer.standalone._texts import TextReader
from gossamer.standalone.model import StandaloneModel

MODELS = {
    "sentence-transformers/all-MiniLM-L6-v2": hub_tasks.similarity,
    "intfloat/e5-small-v2": hub_tasks.similarity,
    "sentence-transformers/all-mpnet-base-v2": hub_tasks.similarity,
    "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2": functools.partial(
        hub_tasks.similarity, language="de"
    ),
    "cross-encoder/ms-marco-MiniLM-L6-v2": hub_tasks.reranking,
    "distilbert/distilbert-base-uncased-finetuned-sst-2-english": hub_tasks.sentiment,
    "dslim/bert-base-NER": hub_tasks.entities,
    "timm/resnet18.a1_in1k": hub_tasks.photographs,
    "microsoft/resnet-50": hub_tasks.photographs,
    "google/vit-base-patch16-224": hub_tasks.photographs,
}
STAGES = "quantize", "scores", "errors", "speed"
COMPARED_TEXTS, COMPARED_IMAGES = 256, 48  # on which errors are measured
TIMED_TEXTS, TIMED_IMAGES, TURNS = 128, 4, 3
PEER_ROWS = 16  # of a batch of texts in ONNX Runtime, which gets them sorted by length
COMMAND = "import sys; from gossamer.cli.main import main; sys.exit(main(sys.argv[1:]))"


@dataclasses.dataclass(frozen=True, eq=False)
class InOnnxRuntime(StandaloneModel):
    """A model whose graph is run by a session."""

    session: Any = None

    def _answer(self, batch: Any) -> np.ndarray:
        assert self.head is not None
        (output,) = self.session.run([self.head.output], as_feed(batch))
        return np.asarray(self.head.answer(output, batch))


def spread(inputs: Sequence[Any], number: int) -> list[Any]:
    return [inputs[i] for i in np.linspace(0, len(inputs) - 1, number, dtype=int)]


class Trial:
    """The measurements of one model, each of which is a method that `STAGES` names."""

    def __init__(self, name: str, inputs: Path, folder: Path, max_samples: int | None = None):
        self.name, self.task = name, MODELS[name](inputs)
        if max_samples and max_samples < len(self.task.samples):
            self.task = self.task._replace(samples=spread(self.task.samples, max_samples))
        self.folder = folder / name.partition("/")[2]
        self.has_texts = not isinstance(self.task.samples[0], Path)
        self.samples = self.folder / ("samples.txt" if self.has_texts else "samples")
        self.file = self.folder / "ours.safetensors"

    def quantize(self) -> dict[str, float]:
        """The command, from the name to the file; only the download is not counted."""
        self.folder.mkdir(parents=True, exist_ok=True)
        if self.has_texts:
            self.samples.write_text("\n".join(self.task.samples), encoding="utf-8")
        else:
            self.samples.mkdir(exist_ok=True)
            for path in self.task.samples:
                shutil.copy(path, self.samples)
        words = ["quantize", self.name, "--samples", self.samples, "--output", self.file]
        start = time.perf_counter()
        with subprocess.Popen([sys.executable, "-c", COMMAND, *words], stdout=2) as process:
            _, status, usage = os.wait4(process.pid, 0)
        if status:
            raise ValueError(f"{self.name}: the command has failed, see above.")
        return {
            "seconds": time.perf_counter() - start,
            "GB": 1024 * usage.ru_maxrss / 1e9,
            "MB": self.file.stat().st_size / 1e6,
            "float MB": self._ours.report.float_bytes / 1e6,
        }

    def scores(self) -> dict[str, float]:
        """The task's measure, and the largest difference of the float graph in both runtimes."""
        exact, (apply, params) = self._open(self._source.path), self._source.network
        assert exact.reader is not None
        assert exact.head is not None
        _, batch = max(exact.reader.batches(self.task.inputs[:16]), key=lambda x: len(x[0]))
        (expected,) = exact.session.run([exact.head.output], as_feed(batch))
        difference = np.abs(jax.jit(apply)(params, batch) - expected).max()
        scores = {"float": self.task.score(exact), "ours": self.task.score(self._ours)}
        return {"difference": float(difference)} | scores

    def errors(self) -> dict[str, list[float]]:
        """The megabytes of each ONNX file in four bits, and its divergence from float."""
        writers = {
            "ours": self._write_ours,
            "nbits": functools.partial(self._write_ours, nbits=True),
        }
        if self._is_convolutional:
            writers["static"] = self._peer(onnx_peers.write_static, bits=4, feeds=self._feeds)
        for method in () if self._is_convolutional else onnx_peers.FOUR_BITS:
            writers[method] = self._peer(
                onnx_peers.write_four_bits, method=method, feeds=self._feeds
            )
        paths = {name: self._write(name, writer) for name, writer in writers.items()}
        return {name: [x.stat().st_size / 1e6, self._error(x)] for name, x in paths.items()}

    def speed(self) -> dict[str, Any]:
        """Milliseconds for an input; of int8 the fastest form, with its megabytes and error."""
        writers = {"int8": self._peer(onnx_peers.write_static, bits=8, feeds=self._feeds)}
        if not self._is_convolutional:
            writers = {
                "int8": self._peer(onnx_peers.write_dynamic, fuses=False),
                "fused": self._peer(onnx_peers.write_dynamic, fuses=True),
            }
        paths = {name: self._write(name, writer) for name, writer in writers.items()}
        paths |= {"float": self._source.path, "ours in ONNX": self._write("ours", self._write_ours)}
        paths["nbits"] = self._write("nbits", functools.partial(self._write_ours, nbits=True))
        inputs = spread(self.task.inputs, TIMED_TEXTS if self.has_texts else TIMED_IMAGES)
        runs = {
            name: functools.partial(self._run_sorted, onnx_peers.open_session(path, 1), inputs)
            for name, path in paths.items()
        }
        runs["ours"] = functools.partial(self._ours, inputs)
        turns = alternate(runs, TURNS, clock=time.process_time)
        times = {name: 1e3 * min(seconds) / len(inputs) for name, seconds in turns.items()}
        fastest = min(writers, key=times.__getitem__)
        return times | {
            "int8": times[fastest],
            "int8 MB": paths[fastest].stat().st_size / 1e6,
            "int8 error": self._error(paths[fastest]),
        }

    @functools.cached_property
    def _source(self) -> _sources.Source:
        return _sources.open_source(self.name)

    @functools.cached_property
    def _ours(self) -> StandaloneModel:
        return load_pretrained(self.file)

    @functools.cached_property
    def _feeds(self) -> list[onnx_peers.Feed]:
        return [*map(as_feed, _samples.read_samples(self.samples, self._source).batches)]

    @functools.cached_property
    def _exact_answers(self) -> np.ndarray:
        return self._answer(self._source.path)

    @property
    def _is_convolutional(self) -> bool:
        return "resnet" in self.name

    def _peer(self, writer: Callable[..., None], **options: Any) -> Callable[[Path], None]:
        return functools.partial(writer, self._source.path, **options)

    def _write_ours(self, path: Path, *, nbits: bool = False) -> None:
        """What the command writes for an output that ends in .onnx."""
        onnx_file.write(path, self._source.path, self._ours.params, nbits=nbits)

    def _write(self, name: str, writer: Callable[[Path], None]) -> Path:
        if not (path := self.folder / f"{name}.onnx").exists():
            writer(draft := self.folder / "draft.onnx")
            draft.rename(path)
        return path

    def _open(self, path: Path) -> InOnnxRuntime:
        fields = (getattr(self._ours, field.name) for field in dataclasses.fields(self._ours))
        return InOnnxRuntime(*fields, session=onnx_peers.open_session(path))

    def _answer(self, path: Path) -> np.ndarray:
        number = COMPARED_TEXTS if self.has_texts else COMPARED_IMAGES
        answers = self._open(path)(spread(self.task.inputs, number))
        return np.concatenate(answers) if isinstance(answers, list) else answers

    def _error(self, path: Path) -> float:
        """The divergence that `gossamer quantize` prints, but on test inputs."""
        answers: Any = [self._exact_answers], [self._answer(path)]
        return float(_divergence.divergence(*answers, logits=self._ours.report.logits))

    def _run_sorted(self, session: Any, inputs: Sequence[Any]) -> None:
        """Runs ONNX Runtime at its best: with hardly any padding, since it takes any shape."""
        reader = self._source.reader
        assert reader is not None
        if isinstance(reader, TextReader):
            encodings = sorted(reader.encode(inputs), key=len)
            parts = (encodings[i : i + PEER_ROWS] for i in range(0, len(encodings), PEER_ROWS))
            batches = (reader.stack(part, len(part), len(part[-1])) for part in parts)
        else:
            batches = (batch for _, batch in reader.batches(inputs))
        for batch in batches:
            session.run(None, as_feed(batch))


def describe(trial: Trial, found: dict[str, Any]) -> list[str]:
    """A model's rows in the table of accuracy and in that of speed."""
    (made, scores, errors, speed), name = (found[stage] for stage in STAGES), trial.folder.name
    best = min(set(errors) - {"ours", "nbits"}, key=lambda method: errors[method][1])
    accuracy = [
        f"{name} | {trial.task.measure} | {scores['difference']:.0e}",
        f"{100 * scores['float']:.1f} | {100 * scores['ours']:.1f}",
        f"{made['float MB']:.0f} | {made['MB']:.1f}",
        f"{errors['ours'][1]:.2g} ({errors['ours'][0]:.1f})",
        f"{errors[best][1]:.2g} ({errors[best][0]:.1f}), {best}",
        f"{errors['ours'][1] / errors[best][1]:.2f}",
    ]
    times = [
        f"{name} | {speed['ours']:.3g} | {speed['int8']:.3g} | {speed['int8'] / speed['ours']:.2f}",
        f"{made['MB'] / speed['int8 MB']:.0%} | {speed['int8 error']:.2g}",
        f"{speed['ours in ONNX']:.3g} | {speed['nbits']:.3g} | {speed['float']:.3g}",
    ]
    return [f"| {' | '.join(cells)} |" for cells in (accuracy, times)]


def measure(trial: Trial, stage: str) -> Any:
    """Runs a stage; that of speed with all threads of the process on one core."""
    cores = os.sched_getaffinity(0)

    def pin(cores: set[int]) -> None:
        for thread in os.listdir("/proc/self/task"):
            os.sched_setaffinity(int(thread), cores)

    pin({min(cores)} if stage == "speed" else cores)
    found = getattr(trial, stage)()
    pin(cores)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description="Models of the hub in four bits.")
    parser.add_argument("inputs", type=Path)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=[*MODELS], metavar="NAME")
    parser.add_argument("--stages", nargs="+", choices=STAGES, default=STAGES)
    parser.add_argument(
        "--max-samples",
        type=int,
        help="calibrate on at most this many samples, which is quicker; use a separate FOLDER",
    )
    options = parser.parse_args()
    options.folder.mkdir(parents=True, exist_ok=True)
    os.environ["GOSSAMER_CACHE"] = str(options.folder / "cache")  # so that each model is exported
    rows = []
    for name in options.models:
        trial = Trial(name, options.inputs, options.folder, options.max_samples)
        results = Results(options.folder / "results.json", name, measures=True)
        found = {
            stage: results.look_up(stage, functools.partial(measure, trial, stage))
            for stage in options.stages
        }
        if len(found) == len(STAGES):
            rows.append(describe(trial, found))
    for table in zip(*rows, strict=True):
        print("\n".join(table), end="\n\n")


if __name__ == "__main__":
    plain_errors.run(main)
