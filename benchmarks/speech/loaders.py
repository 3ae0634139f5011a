"""Compares `speech.batches` and `vision.batches` with lhotse, grain and torchvision.

    pip install lhotse torchvision
    python benchmarks/speech/loaders.py --peer-python PYTHON    # any Python with these two
    python benchmarks/speech/loaders.py --stored

It makes its own files, at two sizes, and calls only public functions, with their defaults. The
contenders take turns, and the results are medians, stored in loaders.json.

Rates are per CPU second of all threads, after gossamer has prepared the files. Slow storage is
timed by the clock, so it needs an idle machine.
"""

import argparse
import dataclasses
import functools
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grain
import numpy as np

from gossamer import speech, vision
from gossamer.benchmarks._harness import loader_files, plain_errors
from gossamer.benchmarks._harness.results import Results
from gossamer.cli.benchmark_scripts import describe_host

Figures = dict[str, Any]
Peer = Callable[..., Any]  # calls a function of `loader_peers` by its name

STORED = Path(__file__).with_suffix(".json")
TURNS = 3  # of each contender, after one that does not count
TURN_SECONDS = 2500  # of speech, that lhotse loads in a turn
TURN_ROWS = 2400  # that are read from slow storage in a turn
PLAN_RATE = 1000  # Hz, where only lengths matter
LONG_SECONDS = 120  # of the one long recording


@dataclasses.dataclass(frozen=True)
class Size:
    """The data of one column of the table."""

    recordings: int
    mean_seconds: float
    batch_size: int  # of recordings
    latency: float  # seconds until the slow storage answers
    photographs: int  # too many for the loader to keep their pixels
    pixels: tuple[int, int]  # their usual width and height
    photograph_batches: tuple[int, int]  # number in a turn, and their size
    segments: int  # of three seconds each, which make up one M4A file

    @property
    def batch_seconds(self) -> float:
        """The speech in an average batch, which is lhotse's limit."""
        return self.batch_size * self.mean_seconds


SIZES = {
    "small": Size(600, 3.0, 12, 0.005, 1300, (520, 390), (8, 48), 100),
    "large": Size(2500, 7.0, 80, 0.008, 96, (2000, 1500), (4, 12), 300),
}


def take_turns(contenders: dict[str, Callable[[], float]]) -> Figures:
    """Returns the median of what each contender returns."""
    turns = [{name: run() for name, run in contenders.items()} for _ in range(1 + TURNS)]
    return {name: statistics.median(turn[name] for turn in turns[1:]) for name in contenders}


def count_cpu_seconds(work: Callable[[], Any]) -> float:
    """Counts the CPU time of some work, with that of its processes."""
    start = time.process_time() + sum(os.times()[2:4])
    work()
    return time.process_time() + sum(os.times()[2:4]) - start


def measure_audio(size: Size, folder: Path, peer: Peer) -> Figures:
    """Seconds of speech per CPU second, with speed perturbation. Ours is an epoch, and its plan."""
    seconds = loader_files.draw_seconds(size.recordings, size.mean_seconds)
    manifest = loader_files.write_recordings(folder / "flac", loader_files.join_prompts(), seconds)
    corpus = speech.open_data(manifest)

    def load_epoch() -> None:
        for _ in speech.batches(corpus, batch_size=size.batch_size, speed=(0.9, 1.1), num_epochs=1):
            pass

    of_peer = str(manifest.parent), size.batch_seconds, round(TURN_SECONDS / size.batch_seconds)
    return take_turns(
        {
            "gossamer": lambda: seconds.sum() / count_cpu_seconds(load_epoch),
            "lhotse": lambda: peer("audio_rate", *of_peer),
        }
    )


class SlowSource:
    """Short recordings, each of which arrives after `latency` seconds."""

    latency = 0.0

    def __len__(self) -> int:
        return 960

    def __getitem__(self, index: Any) -> Any:
        time.sleep(self.latency)
        return {"speech": np.full(4000, 0.1, np.float32), "text": "yes"}


def measure_slow_storage(size: Size, _folder: Path, _peer: Peer) -> Figures:
    """Rows per second by the clock, from the start of an iterator."""
    source = SlowSource()
    corpus = speech.open_data({"train": source}, source_rate=loader_files.RATE)
    source.latency = size.latency
    waveforms = grain.MapDataset.source(source).shuffle(0).repeat().map(lambda x: x["speech"])

    def measure_rate(stream: Any) -> float:
        start = time.perf_counter()
        for _ in range(TURN_ROWS // size.batch_size):
            next(stream)
        elapsed = time.perf_counter() - start
        stream.close()
        wait_until_idle()
        return TURN_ROWS / elapsed

    return take_turns(
        {
            "gossamer": lambda: measure_rate(speech.batches(corpus, batch_size=size.batch_size)),
            "grain": lambda: measure_rate(iter(waveforms.to_iter_dataset().batch(size.batch_size))),
        }
    )


def measure_photographs(size: Size, folder: Path, peer: Peer) -> Figures:
    """Photographs per CPU second: randomly cropped to 224 pixels, mirrored and standardized."""
    loader_files.write_photographs(folder / "photographs", size.photographs, size.pixels)
    data = vision.open_data(str(folder / "photographs"))
    num_batches, batch_size = size.photograph_batches
    stream = vision.batches(data, batch_size=batch_size, size=224, crop=True, flip=True)

    def load_batches() -> None:
        for _ in range(num_batches):
            next(stream)
        wait_until_idle()  # The readers replace each batch that was taken.

    def run_peer(path: str) -> Callable[[], float]:
        train = str(folder / "photographs/train")
        return lambda: peer("photograph_rate", train, path, batch_size, num_batches)

    ours = {"gossamer": lambda: num_batches * batch_size / count_cpu_seconds(load_batches)}
    figures = take_turns(ours | {path: run_peer(path) for path in ("pillow", "float", "uint8")})
    stream.close()
    return figures


def wait_until_idle() -> None:
    """Waits until this process's background threads have nothing left to do."""
    while count_cpu_seconds(lambda: time.sleep(0.2)) > 0.002:
        pass


def list_batches(
    seconds: list[float], texts: list[str], **options: Any
) -> list[tuple[set[int], tuple[int, float, int]]]:
    """Returns the recordings of each batch of an epoch, and its rows, seconds and labels."""
    sound = np.full(LONG_SECONDS * PLAN_RATE, 0.1, np.float32)
    pairs = zip(seconds, texts, strict=True)
    source = [{"speech": sound[: round(x * PLAN_RATE)], "text": text} for x, text in pairs]
    corpus = speech.open_data({"train": source}, source_rate=PLAN_RATE, sample_rate=PLAN_RATE)
    found = []
    for batch in speech.batches(corpus, num_epochs=1, **options):
        (rows, samples), labels = batch["waveform"].shape, batch["labels"].shape[1]
        found.append((set(batch["index"].tolist()), (rows, samples / PLAN_RATE, labels)))
    return found


def list_peer_batches(
    peer: Peer, seconds: list[float], texts: list[str], batch_seconds: float
) -> list[tuple[set[int], tuple[int, float, int]]]:
    """As `list_batches`, for lhotse, which pads each batch to its longest recording and text."""
    return [
        (set(rows), (len(rows), max(seconds[i] for i in rows), max(len(texts[i]) for i in rows)))
        for rows in peer("plan_epoch", seconds, batch_seconds)
    ]


def measure_padding(size: Size, _folder: Path, peer: Peer) -> Figures:
    """Seconds in an epoch's batches per second of speech, and the number of their shapes."""
    seconds = loader_files.draw_seconds(size.recordings, size.mean_seconds).tolist()
    texts = list(map(loader_files.make_text, seconds))
    epochs = {
        "gossamer": list_batches(seconds, texts, batch_size=size.batch_size),
        "long run": list_batches(seconds, texts, batch_size=size.batch_size, max_padding=0.15),
        "lhotse": list_peer_batches(peer, seconds, texts, size.batch_seconds),
    }
    figures = {}
    for name, batches in epochs.items():
        figures[name] = sum(rows * length for _, (rows, length, _) in batches) / sum(seconds)
        figures[f"{name} shapes"] = len({shape for _, shape in batches})
    return figures


def measure_outliers(size: Size, _folder: Path, peer: Peer) -> Figures:
    """The factor by which one long row makes the lattices of an epoch's other batches grow."""
    seconds = loader_files.draw_seconds(size.recordings, size.mean_seconds).tolist()
    texts = list(map(loader_files.make_text, seconds))
    long_text = loader_files.make_text(LONG_SECONDS)
    # Four times too much text, which is still few enough letters a second to be accepted.
    outliers = {"recording": (LONG_SECONDS, long_text), "text": (LONG_SECONDS / 4, long_text)}
    planners = {
        "gossamer": functools.partial(list_batches, batch_size=size.batch_size),
        "lhotse": functools.partial(list_peer_batches, peer, batch_seconds=size.batch_seconds),
    }

    def count_cells(batches: list[Any]) -> float:
        """Sums rows times seconds times labels, over the batches without the long row."""
        others = [batch for batch in batches if len(seconds) not in batch[0]]
        return sum(np.prod(shape) for _, shape in others)

    figures = {}
    for name, plan in planners.items():
        usual = count_cells(plan(seconds, texts))
        for kind, (duration, text) in outliers.items():
            batches = plan([*seconds, duration], [*texts, text])
            figures[f"{name}, {kind}"] = count_cells(batches) / usual
    return figures


def measure_segments(size: Size, folder: Path, _peer: Peer) -> Figures:
    """The CPU time of the first opening of an M4A file's segments, in decodings of the file."""
    recording, seconds = folder / "talk.m4a", 3 * size.segments
    loader_files.write_m4a(recording, loader_files.join_prompts(), seconds)
    offsets = itertools.count()  # Other segments each time, since prepared ones are found again.

    def open_segments() -> float:
        starts = 3 * np.arange(size.segments) + next(offsets) / 100
        manifest = loader_files.write_segments(recording, starts.tolist(), 2.9)
        return count_cpu_seconds(lambda: speech.open_data(manifest))

    def decode() -> float:
        return count_cpu_seconds(lambda: speech.audio.read(recording, loader_files.RATE))

    figures = take_turns({"opening": open_segments, "decoding": decode})
    return {"gossamer": figures["opening"] / figures["decoding"]}


MEASUREMENTS = {
    "audio": measure_audio,
    "storage": measure_slow_storage,
    "photographs": measure_photographs,
    "padding": measure_padding,
    "outliers": measure_outliers,
    "segments": measure_segments,
}
# The measurement, the work, the loader, and its cell as a format of the figures.
ROWS = [
    ("audio", "seconds of speech per CPU second", "gossamer", "{gossamer:,.0f}"),
    ("audio", "", "lhotse", "{lhotse:,.0f}"),
    ("storage", "rows per second from slow storage", "gossamer", "{gossamer:,.0f}"),
    ("storage", "", "grain", "{grain:,.0f}"),
    ("photographs", "photographs per CPU second", "gossamer", "{gossamer:,.0f}"),
    ("photographs", "", "torchvision, float from Pillow", "{pillow:,.0f}"),
    ("photographs", "", "torchvision, float from tensors", "{float:,.0f}"),
    ("photographs", "", "torchvision, uint8", "{uint8:,.0f}"),
    (
        "padding",
        "padded audio per second (shapes)",
        "gossamer",
        "{gossamer:.2f} ({gossamer shapes})",
    ),
    ("padding", "", "gossamer, `max_padding=0.15`", "{long run:.2f} ({long run shapes})"),
    ("padding", "", "lhotse", "{lhotse:.2f} ({lhotse shapes})"),
    ("outliers", "growth by one long recording", "gossamer", "{gossamer, recording:.2f}"),
    ("outliers", "", "lhotse", "{lhotse, recording:.2f}"),
    ("outliers", "growth by one long text", "gossamer", "{gossamer, text:.2f}"),
    ("outliers", "", "lhotse", "{lhotse, text:.2f}"),
    ("segments", "opening an M4A's segments, in decodings", "gossamer", "{gossamer:.1f}"),
]


def format_table(stored: dict[str, Figures]) -> str:
    """Returns the table of the stored figures, in Markdown."""
    lines = [("Work", "Loader", *map(str.capitalize, SIZES)), ("---",) * (2 + len(SIZES))]
    for name, work, loader, form in ROWS:
        columns = [stored.get(f"{name}: {size}") for size in SIZES]
        lines.append((work, loader, *(form.format_map(x) if x else "" for x in columns)))
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def read_stored(path: Path = STORED) -> dict[str, Figures]:
    return json.loads(path.read_text(encoding="utf-8"))


def connect(process: subprocess.Popen[str]) -> Peer:
    """Returns the function that calls the peers' process."""

    def call(*request: Any) -> Any:
        assert process.stdin is not None
        assert process.stdout is not None
        print(json.dumps(request), file=process.stdin, flush=True)
        if not (answer := process.stdout.readline()):
            raise ValueError("the peers failed; `--peer-python` must have lhotse and torchvision.")
        return json.loads(answer)

    return call


def measure_all(names: list[str], peer_python: str) -> Iterator[tuple[str, str, Figures]]:
    """Yields the name of each measurement, a size, and the figures."""
    command = [peer_python, "-I", Path(loader_files.__file__).with_name("loader_peers.py")]
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with tempfile.TemporaryDirectory() as root, subprocess.Popen(command, **pipes) as process:
        os.environ["GOSSAMER_CACHE"] = os.environ["TFDS_DATA_DIR"] = f"{root}/cache"
        peer = connect(process)
        yield "run", "versions", peer("versions") | {"grain": grain.__version__}
        for name, size in itertools.product(names, SIZES):
            folder = Path(root, f"{name}-{size}")
            folder.mkdir()
            figures = MEASUREMENTS[name](SIZES[size], folder, peer)
            yield name, size, figures | {"host": describe_host()}


def main() -> None:
    parser = argparse.ArgumentParser(description="The public loaders beside their peers.")
    parser.add_argument("names", nargs="*", help=f"of {', '.join(MEASUREMENTS)}; all by default")
    parser.add_argument("--peer-python", default=sys.executable, help="has lhotse and torchvision")
    parser.add_argument("--store", type=Path, default=STORED, help="the file of the results")
    parser.add_argument("--stored", action="store_true", help="only print the stored table")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in MEASUREMENTS]:
        raise ValueError(f"no measurement {unknown[0]!r}; choose from {', '.join(MEASUREMENTS)}.")
    if not options.stored:
        names = options.names or list(MEASUREMENTS)
        for name, size, figures in measure_all(names, options.peer_python):
            Results(options.store, name, measures=True).store(size, figures)
    print(format_table(read_stored(options.store)))


if __name__ == "__main__":
    plain_errors.run(main)
