"""A 4-bit RNN-T with two LSTM language models, 146 M weights, against ONNX Runtime and PyTorch.

    pip install torch
    taskset -c 1 python benchmarks/speech/fusion_speed.py first.flac second.flac
    taskset -c 1 python benchmarks/speech/fusion_speed.py --short --rounds 5  # about a minute

The sizes are our guess at those of arXiv:2206.07882. All libraries run the same features and the
same beam search on one thread, interleaved recording by recording.

The weights are random, and would give the search nothing like the work of real speech. So the
bundled `english-transducer` and its language models steer the beam: their outputs are recorded in
an untimed search. In the timed search each large network runs in full on the hypotheses' labels and
states, and its first output is then replaced by the recorded one. The transcripts are therefore
equal by construction; the column "error" checks that the libraries compute the same networks.

The floor counts, for each network call, the longer of two times: reading its 4-bit weights from
memory once, and its multiplications at the rate of our kernel on weights in the cache.
"""

import argparse
import collections
import math
import os
import re
import statistics
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import threadpoolctl

from gossamer.benchmarks._harness import fusion_networks, peers, plain_errors
from gossamer.benchmarks._harness.fusion_networks import Model, Networks
from gossamer.benchmarks._harness.turns import alternate
from gossamer.core.kernels.cpp import library, numpy_calls
from gossamer.speech import audio
from gossamer.speech.config import bundled, language_model, transducer
from gossamer.speech.config.run import SpeechConfig
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.networks.language_model import LanguageModel
from gossamer.speech.networks.transducer import Transducer
from gossamer.speech.runtime import description, packed_transducer
from gossamer.speech.runtime.numpy_layers import ArrayNetwork
from gossamer.speech.runtime.transcriber.transcriber import Search, Transcriber

Clock = Callable[[], float]
OURS = "gossamer int4"
BEAM = 16
SAMPLES = [PROMPTS / f"{name}.flac" for name in ("vm-intro", "vm-newuser")]
RUN = SpeechConfig(model=transducer.PRESETS["paper"])
# The weights that each network multiplies by. A first layer's input matmul is a table lookup.
_OF_LANGUAGE_MODEL = r"(?!layer_1/kernel).*/(kernel|recurrent)"
MULTIPLIED = {
    "encoder": r"encoder.*/(kernel|recurrent)",
    "predictor": r"predictor/recurrent|predictor_projection/kernel",
    "joiner": r"output/kernel",
    "external": _OF_LANGUAGE_MODEL,
    "source": _OF_LANGUAGE_MODEL,
}


class Steering(NamedTuple):
    """A recording, and what the trained networks returned while they decoded it."""

    waveform: np.ndarray
    outputs: dict[str, list[np.ndarray]]  # by network, the first output of each call
    labels: list[int]  # the best hypothesis


class Timing(NamedTuple):
    """One library's pass over one recording."""

    seconds: dict[str, float]  # by network, and their sum with features and search as "total"
    last_outputs: dict[str, np.ndarray]  # by network, before they were replaced


def main() -> None:
    parser = argparse.ArgumentParser(description="Times beam search with two language models.")
    parser.add_argument("recordings", nargs="*", type=Path, default=SAMPLES, help="English speech")
    parser.add_argument("--rounds", type=int, default=3, help="passes over the recordings")
    parser.add_argument(
        "--prune",
        type=float,
        nargs="+",
        default=[Search.prune, math.inf],
        help="pruning thresholds of the search, in nats; inf keeps the beam full",
    )
    parser.add_argument(
        "--short", action="store_true", help="only ONNX Runtime's int8, at the first threshold"
    )
    parser.add_argument("--cpu-time", action="store_true", help="for a machine that is not idle")
    options = parser.parse_args()
    if options.rounds < 1:
        raise ValueError(f"`--rounds` must be at least 1, got {options.rounds}.")
    use_one_thread()

    guide = load_guide()
    waveforms = [audio.read(path, guide.sample_rate) for path in options.recordings]
    thresholds = options.prune[:1] if options.short else options.prune
    searches = [Search(BEAM, prune=prune) for prune in thresholds]
    steerings = {search: [record(guide, x, search) for x in waveforms] for search in searches}
    models = draw_models(len(guide.vocabulary))
    libraries = build_libraries(models, short=options.short)
    warm_up = record(guide, waveforms[0][: guide.sample_rate], searches[0])
    clock = time.process_time if options.cpu_time else time.perf_counter
    for networks in libraries.values():
        replay(guide, networks, warm_up, searches[0], clock)

    duration = sum(map(len, waveforms)) / guide.sample_rate
    print(f"{len(waveforms)} recordings, {duration:.1f} s; real-time factors on one thread")
    for search in searches:
        # By library and recording, a timing for each round.
        timings = {name: [[] for _ in waveforms] for name in libraries}
        for _ in range(options.rounds):
            for index, steering in enumerate(steerings[search]):
                for name, networks in libraries.items():
                    timings[name][index].append(replay(guide, networks, steering, search, clock))
        print(f"\nbeam {BEAM}, prune {search.prune:g}")
        print_timings(timings, duration)
        print_floor(models, steerings[search], duration, clock)


def use_one_thread() -> None:
    """Limits the native kernels and BLAS to one thread; refuses to go on without the kernels."""
    if library.load() is None:
        raise ValueError("This benchmark needs the native kernels; reinstall with a C++ compiler.")
    os.environ["OMP_NUM_THREADS"] = "1"  # the native kernels read it at each call
    threadpoolctl.threadpool_limits(1)


def load_guide() -> Transcriber:
    """Loads the trained recognizer that steers the beam, with its fusion weights."""
    search = bundled.shipped_search(bundled.ENGLISH)
    models = {
        "external": (search["language_model"], search["language_weight"]),
        "source": (search["source_model"], search["source_weight"]),
    }
    path = bundled.shipped_file(bundled.ENGLISH)
    return packed_transducer.read(path, models, search["length_reward"])


def draw_models(num_labels: int) -> dict[str, Model]:
    """Draws the transducer and the two language models."""
    modules = {name: LanguageModel(x, num_labels) for name, x in language_model.PRESETS.items()}
    modules = {"transducer": Transducer(RUN.model, num_labels), **modules}
    return {name: fusion_networks.draw_model(module) for name, module in modules.items()}


def build_libraries(models: dict[str, Model], *, short: bool = False) -> dict[str, Networks]:
    """Builds the networks in each library and precision, or if `short` in the two fastest."""
    ours = fusion_networks.in_gossamer(models)
    libraries = {OURS: ours}
    precisions = {"int8": True} if short else {"int8": True, "float32": False}
    for name, int8 in precisions.items():
        libraries[f"ONNX Runtime {name}"] = fusion_networks.in_onnx_runtime(models, int8=int8)
    if not short and peers.find("torch"):
        for name, int8 in precisions.items():
            libraries[f"PyTorch {name}"] = fusion_networks.in_pytorch(models, ours, int8=int8)
    return libraries


def record(guide: Transcriber, waveform: np.ndarray, search: Search) -> Steering:
    """Decodes a recording with the trained networks, at the large encoder's frame rate.

    Their frames last 40 ms, and the large encoder's 20 ms. So a frame of zeros follows each of
    theirs, at which the joiner is made to predict a blank.
    """
    num_frames = len(description.front_end(RUN.data).stream().feed(waveform, is_last=True))
    encoded = np.repeat(guide.encode(waveform), 2, axis=0)[:num_frames]
    encoded[1::2] = 0
    outputs = collections.defaultdict(list, encoder=[encoded])

    def recording(name: str) -> ArrayNetwork:
        network = guide.networks[name]

        def run(**inputs: np.ndarray) -> Sequence[np.ndarray]:
            first, *states = network(**inputs)
            if name == "joiner":
                is_inserted = ~inputs["encoded"].any(axis=1)
                first[is_inserted] = -math.inf
                first[is_inserted, 0] = 0
            outputs[name].append(first)
            return first, *states

        return ArrayNetwork(network.inputs, network.outputs, run)

    recorder = guide.replace(bias=None, **{name: recording(name) for name in guide.networks})
    (best,) = recorder.search(encoded, search)
    return Steering(waveform, outputs, best.labels)


def replay(
    guide: Transcriber, networks: Networks, steering: Steering, search: Search, clock: Clock
) -> Timing:
    """Times features, encoder and search with the large networks, on the recorded search's path."""
    seconds, last_outputs = dict.fromkeys(networks, 0.0), {}

    def steered(name: str) -> ArrayNetwork:
        network, recorded = networks[name], iter(steering.outputs[name])

        def run(**inputs: np.ndarray) -> Sequence[np.ndarray]:
            start = clock()
            first, *states = network(**inputs)
            seconds[name] += clock() - start
            last_outputs[name] = first
            # Only scores are replaced: the large joiner reads the large networks' own vectors.
            return first if name in ("encoder", "predictor") else next(recorded), *states

        return ArrayNetwork(network.inputs, network.outputs, run)

    fusion = {key: guide.manifest[key] for key in ("weights", "length_reward")}
    manifest = description.describe(RUN, guide.vocabulary) | fusion
    front_end = description.front_end(RUN.data)
    transcriber = Transcriber.of(manifest, front_end, {name: steered(name) for name in networks})
    start = clock()
    encoded = transcriber.encode(steering.waveform)
    (best,) = transcriber.search(encoded[: len(steering.outputs["encoder"][0])], search)
    seconds["total"] = clock() - start
    assert best.labels == steering.labels
    return Timing(seconds, last_outputs)


def print_timings(timings: dict[str, list[list[Timing]]], duration: float) -> None:
    """Prints each library's real-time factors, from the median round of each recording."""

    def medians(name: str, part: str) -> np.ndarray:
        return np.array([statistics.median(x.seconds[part] for x in y) for y in timings[name]])

    parts = [*MULTIPLIED, "total"]
    # Without float32, the error is that against int8, which is close to it.
    exact = timings.get("ONNX Runtime float32", timings["ONNX Runtime int8"])[0][0].last_outputs
    print(f"{'':21}" + "".join(f"{x:>10}" for x in [*parts, "error"]) + "  / ours (by recording)")
    for name in timings:
        row = "".join(f"{medians(name, part).sum() / duration:10.3f}" for part in parts)
        error = largest_error(timings[name][0][0].last_outputs, exact)
        totals, ours = medians(name, "total"), medians(OURS, "total")
        spread = f"{min(totals / ours):.2f} to {max(totals / ours):.2f}"
        print(f"{name:21}{row}{error:10.1%}  {totals.sum() / ours.sum():.2f} ({spread})")


def largest_error(outputs: dict[str, np.ndarray], exact: dict[str, np.ndarray]) -> float:
    """Returns the largest RMS error of any network, relative to its outputs' standard deviation."""
    return max(np.sqrt(np.mean((outputs[name] - x) ** 2)) / x.std() for name, x in exact.items())


def print_floor(
    models: dict[str, Model], steerings: list[Steering], duration: float, clock: Clock
) -> None:
    """Prints the least real-time factor of each 4-bit network, and the calls that it counts."""
    memory = np.ones(256 << 20, np.uint8)  # larger than the caches
    # One of the encoder's matrices, 0.8 MB, times five seconds of frames.
    x, weight = np.ones((256, 640), np.float32), numpy_calls.pack(np.ones((640, 2560), np.int8), 4)
    probes = {"read": memory.max, "multiply": lambda: numpy_calls.multiply(x, weight)}
    seconds = {
        name: min(alternate({name: run}, 20, clock=clock)[name]) for name, run in probes.items()
    }
    bandwidth, rate = memory.size / seconds["read"], x.size * weight.shape[1] / seconds["multiply"]

    floors, calls, mean_rows = [], [], []
    for name, pattern in MULTIPLIED.items():
        variables = models.get(name, models["transducer"]).variables
        paths = [path for path in variables if re.fullmatch(f"params/({pattern})", path)]
        weights = sum(variables[path].codes.size for path in paths)
        rows = np.array([len(output) for x in steerings for output in x.outputs[name]])
        floors.append(np.maximum(weights / 2 / bandwidth, weights * rows / rate).sum() / duration)
        calls.append(len(rows) / duration)
        mean_rows.append(rows.mean())
    print(f"{'floor of int4':21}" + "".join(f"{x:10.3f}" for x in [*floors, sum(floors)]))
    print(f"{'calls per second':21}" + "".join(f"{x:10.1f}" for x in calls))
    print(f"{'rows per call':21}" + "".join(f"{x:10.1f}" for x in mean_rows))
    print(f"The floor uses {bandwidth / 1e9:.1f} GB/s and {rate / 1e9:.0f} G multiplications/s.")


if __name__ == "__main__":
    plain_errors.run(main)
