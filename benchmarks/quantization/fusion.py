"""Compares quantized models' speed, with and without fused kernels, against ONNX Runtime int8.

    pip install '.[torch]' sympy
    taskset -c 0 python benchmarks/quantization/fusion.py MODEL FILE SAMPLES

MODEL and SAMPLES are what the command made FILE of. Texts are joined and cut to exact numbers of
tokens. A list is timed with its tokenizer or the decoding of its images, on both sides. Of ONNX
Runtime's forms of int8, the fastest counts. Run it on an idle machine. fusion.json has the times of
the guide, as `--results` stores them.
"""

import argparse
import functools
import logging
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import gossamer.benchmarks._harness  # noqa: F401, which switches ONNX Runtime's telemetry off

# isort: split
import jax
import numpy as np
import onnxruntime
import scipy.stats

from gossamer import __version__
from gossamer.benchmarks._harness import onnx_peers, plain_errors
from gossamer.benchmarks._harness.results import Results
from gossamer.benchmarks._harness.turns import alternate
from gossamer.cli.benchmark_scripts import describe_host
from gossamer.core.models import hub
from gossamer.core.quantization import load_pretrained
from gossamer.standalone import _samples, _sources
from gossamer.standalone._texts import Batch, TextReader

SHAPES = (1, 16), (32, 32), (8, 256)  # texts, and tokens of each
NUM_IMAGES = 1, 4
TURN_TOKENS = 256  # at least; a service sends one short text after the other
_ONNX_NAME, _ONNX_REVISION = "Xenova/all-MiniLM-L6-v2", "751bff37182d3f1213fa05d7196b954e230abad9"


def open_peers(name: str, samples: Path) -> list[Any]:
    """Returns the model's sessions in int8: dynamic for texts, and static for images."""
    source = _sources.open_source(name)
    with tempfile.TemporaryDirectory() as folder:
        paths = [Path(folder, "plain.onnx")]
        if isinstance(source.reader, TextReader):
            paths.append(Path(folder, "fused.onnx"))
            onnx_peers.write_dynamic(source.path, paths[0], fuses=False)
            onnx_peers.write_dynamic(source.path, paths[1], fuses=True)
        else:
            batches = _samples.read_samples(samples, source).batches
            onnx_peers.write_static(source.path, paths[0], 8, batches)
        if name.endswith("/all-MiniLM-L6-v2"):  # which is also published in int8
            file, revision = "onnx/model_quantized.onnx", _ONNX_REVISION
            paths.append(hub.download(_ONNX_NAME, file, revision=revision))
        return [onnx_peers.open_session(path, threads=1) for path in paths]


def list_cases(reader: Any, samples: Path) -> Iterator[tuple[str, list[Any], int]]:
    """Yields the name of a shape, inputs of that shape, and the calls of a turn."""
    if not isinstance(reader, TextReader):
        for number in NUM_IMAGES:
            yield f"images: {number}", sorted(samples.iterdir())[:number], 1
        return
    words = samples.read_text(encoding="utf-8").split()
    (added,) = map(len, reader.encode([""]))  # tokens around every text
    words = [
        x for x, tokens in zip(words, reader.encode(words), strict=True) if len(tokens) == added + 1
    ]
    for rows, length in SHAPES:
        texts = [" ".join(row) for row in np.resize(words, (rows, length - added))]
        yield f"tokens: {rows} x {length}", texts, max(1, TURN_TOKENS // (rows * length))


def prepare(reader: Any, inputs: list[Any]) -> Batch:
    """Returns all inputs as one batch."""
    if not isinstance(reader, TextReader):
        return {reader.name: np.stack([*map(reader.prepare, inputs)])}
    encodings = reader.encode(inputs)
    return onnx_peers.as_feed(reader.stack(encodings, len(inputs), len(encodings[0])))


def answer_list(session: Any, reader: Any, inputs: list[Any]) -> np.ndarray:
    """Does in ONNX Runtime what a model does with a list: states are pooled to embeddings."""
    outputs = session.run(None, prepare(reader, inputs))[0]
    if outputs.ndim == 2:
        return outputs
    pooled = outputs.mean(axis=1)
    return pooled / np.linalg.norm(pooled, axis=-1, keepdims=True)


def repeat(run: Callable[[], Any], calls: int) -> None:
    for _ in range(calls):
        run()


def describe_speedup(slow: Sequence[float], fast: Sequence[float]) -> str:
    """The median ratio of the turns, with its 95% interval by the sign test."""
    ratios = np.divide(slow, fast)
    low, high = scipy.stats.quantile_test(ratios).confidence_interval()
    return f"{np.median(ratios):.2f} ({low:.2f} to {high:.2f})"


def measure(
    model: Any, sessions: list[Any], inputs: list[Any], calls: int, turns: int
) -> dict[str, list[float]]:
    """Returns the milliseconds of a call in each turn: ours, and those of the fastest int8."""
    batch, unfused = prepare(model.reader, inputs), jax.jit(model.apply)
    runs = {
        "list": lambda: model(inputs),
        "arrays": lambda: model(batch),
        "arrays, unfused": lambda: jax.device_get(unfused(model.params, batch)),
    }
    ours = [*runs]
    for index, session in enumerate(sessions):
        runs[f"int8 list {index}"] = functools.partial(answer_list, session, model.reader, inputs)
        runs[f"int8 arrays {index}"] = functools.partial(session.run, None, batch)
    repeated = {name: functools.partial(repeat, run, calls) for name, run in runs.items()}
    seconds = alternate(repeated, turns, clock=time.process_time)
    kept = {name: seconds[name] for name in ours}
    for kind in "list", "arrays":
        of_peers = (x for name, x in seconds.items() if name.startswith(f"int8 {kind}"))
        kept[f"int8 {kind}"] = min(of_peers, key=np.median)
    return {name: [1e3 * turn / calls for turn in x] for name, x in kept.items()}


def show(milliseconds: dict[str, list[float]]) -> None:
    """Prints the times and speedups for one shape."""
    for name in "list", "arrays", "arrays, unfused":
        kind = name.partition(",")[0]
        own, peer = milliseconds[name], milliseconds[f"int8 {kind}"]
        times = f"{np.median(own):8.1f} ms, int8 {np.median(peer):6.1f} ms"
        print(f"  {name:16}{times}, speedup {describe_speedup(peer, own)}")
    gain = describe_speedup(milliseconds["arrays, unfused"], milliseconds["arrays"])
    print(f"  fused over unfused: {gain}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description="Fused and unfused kernels beside int8.")
    parser.add_argument("model", help="its name on the hub")
    parser.add_argument("file", type=Path)
    parser.add_argument("samples", type=Path, help="a file of texts, or a folder of images")
    parser.add_argument("--turns", type=int, default=21, help="at least 6, for an interval")
    parser.add_argument("--results", type=Path, help="a JSON file to which all times are added")
    options = parser.parse_args()
    logging.disable(logging.INFO)  # which importing ONNX Runtime's quantizer turns on
    model, sessions = load_pretrained(options.file), open_peers(options.model, options.samples)
    versions = f"gossamer {__version__}, ONNX Runtime {onnxruntime.__version__}"
    task = f"{options.model}, {versions}, {describe_host()['processor']}"
    for shape, inputs, calls in list_cases(model.reader, options.samples):
        print(shape)
        milliseconds = measure(model, sessions, inputs, calls, options.turns)
        show(milliseconds)
        if options.results:
            Results(options.results, task, measures=True).store(shape, milliseconds)


if __name__ == "__main__":
    plain_errors.run(main)
