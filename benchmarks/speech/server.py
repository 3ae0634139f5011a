"""Compares the speech-to-text server with faster-whisper, and tracks memory over many requests.

    pip install faster-whisper psutil
    gossamer bench server everyday.tsv --model whisper-base --ct2 base
    gossamer bench server --model english --endurance 2000

Each server is a process on loopback. The requests are English rows of 2 to 15 s, as WAV files of
16 kHz, and name their language. `--ct2` is what `ct2-transformers-converter --quantization int8`
makes of the same checkpoint. faster-whisper searches greedily, without timestamps and without a
detector; it gets all cores as threads of one worker, and for several clients also a worker for each
core. The overhead is the time of a request less that of `speech.load(...).transcribe` on the same
file, measured by turns. Loading and compiling are not timed.

With `--endurance`, eight clients send bundled prompts, and every tenth request is damaged or broken
off. Each intact one must get the text that its file got from the idle server.
"""

import argparse
import collections
import contextlib
import http.client
import io
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import numpy as np
import soundfile

from gossamer import speech
from gossamer.benchmarks._harness import peers, plain_errors
from gossamer.cli.benchmark_scripts import describe_host
from gossamer.core.training.host_memory import keep_freed_memory
from gossamer.speech import audio
from gossamer.speech.corpora.list_formats import open_list
from gossamer.speech.pipeline.engine import Result
from gossamer.speech.pipeline.formats import Recording
from gossamer.speech.server import app, listening
from gossamer.speech.server.recognizer import Task
from gossamer.speech.server.settings import Limits
from gossamer.speech.transcript import Word, of_words

RATE = 16_000
SECONDS = 2, 15  # of a request
CLIENTS = 8
ROUNDS = 3  # over all files, of our server; the peer takes several times as long, and gets one
ROUTE = "/v1/audio/transcriptions"
FAULTS = ("random bytes", "half a file", "broken form", "broken off", "left before the answer")


class Server(NamedTuple):
    """A server that is ready."""

    port: int
    pid: int

    def connect(self) -> contextlib.closing[http.client.HTTPConnection]:
        """A new connection to it."""
        return contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=120))


class FasterWhisper:
    """faster-whisper as the routes take a recognizer."""

    sample_rate = RATE

    def __init__(self, folder: str, threads: int, workers: int):
        self._model = peers.require("faster_whisper", "faster-whisper").WhisperModel(
            folder,
            "cpu",
            compute_type="int8",
            cpu_threads=threads,
            num_workers=workers,
            local_files_only=True,
        )

    def transcribe(
        self, tracks: list[Iterator[np.ndarray]], task: Task, gone: Future[None]
    ) -> Recording:
        """Transcribes the first channel; each segment stands as one word."""
        samples = np.concatenate(list(tracks[0]))[:, 0]
        segments, _ = self._model.transcribe(
            samples, language=task.language, beam_size=1, without_timestamps=True
        )
        words = [Word(segment.text.strip(), segment.start, segment.end) for segment in segments]
        return Recording(Path(), "", [[Result([of_words(words, 0.0)], words)]])


def main() -> None:
    parser = argparse.ArgumentParser(description="The server's speed and endurance.")
    parser.add_argument("list", type=Path, nargs="?", help="recordings for the table of speed")
    parser.add_argument("--model", default="whisper-base", help="our model")
    parser.add_argument("--ct2", help="folder of the model for faster-whisper")
    parser.add_argument("--most", type=int, default=16, help="rows of the list, evenly spaced")
    parser.add_argument("--endurance", type=int, help="number of requests, a tenth of them faulty")
    parser.add_argument("--be-peer", type=int, nargs=2, help=argparse.SUPPRESS)  # threads, workers
    options = parser.parse_args()
    keep_freed_memory()  # as the command does
    if options.be_peer:
        peer = FasterWhisper(options.ct2, *options.be_peer)
        with listening.bind("127.0.0.1", 0, may_be_public=False) as listener:
            listening.run(app.make_app(peer, "peer", Limits(), None), listener)
    elif options.endurance:
        endure(options.model, options.endurance)
    elif options.list:
        compare(options.model, options.ct2, read_files(options.list, options.most))
    else:
        raise ValueError("give a list of recordings, or `--endurance 2000`.")


def read_files(path: Path, most: int) -> list[bytes]:
    """The English rows of a fitting length, as WAV files."""
    rows = [row for _, row in open_list(path) if isinstance(row, dict)]
    english = [row for row in rows if row.get("language", "en") == "en"]
    waveforms = [audio.read(path.parent / row["audio"], RATE) for row in english]
    fitting = [
        waveform for waveform in waveforms if SECONDS[0] <= len(waveform) / RATE <= SECONDS[1]
    ]
    if not fitting:
        raise ValueError(f"{path}: has no English row of 2 to 15 s; give another list.")
    number = min(most, len(fitting))
    return [as_wave(fitting[index * len(fitting) // number]) for index in range(number)]


def as_wave(waveform: np.ndarray) -> bytes:
    file = io.BytesIO()
    soundfile.write(file, waveform, RATE, format="WAV")
    return file.getvalue()


@contextlib.contextmanager
def start(*words: str) -> Iterator[Server]:
    """Runs Python with these words, until it prints the URL of its server."""
    with subprocess.Popen([sys.executable, *words], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            if not line.startswith("ready at"):
                raise ValueError("the server did not start; see its message above.")
            yield Server(urlsplit(line.split()[-1]).port or 0, process.pid)
        finally:
            process.terminate()


def start_ours(model: str) -> contextlib.AbstractContextManager[Server]:
    code = "import sys; from gossamer.cli.main import main; sys.exit(main())"
    return start("-c", code, "serve", "--model", model, "--port", "0")


def make_request(file: bytes) -> tuple[bytes, dict[str, str]]:
    """The body and the headers that ask for the transcript of a file."""
    boundary = "f3b1c07e5d9a42c8"
    part = f"--{boundary}\r\ncontent-disposition: form-data; name="
    head = f'{part}"model"\r\n\r\nwhisper-1\r\n{part}"language"\r\n\r\nen\r\n'
    head += f'{part}"file"; filename="a.wav"\r\n\r\n'
    body = head.encode() + file + f"\r\n--{boundary}--\r\n".encode()
    content_type = f"multipart/form-data; boundary={boundary}"
    return body, {"content-type": content_type, "content-length": str(len(body))}


def post(server: Server, body: bytes, headers: dict[str, str]) -> tuple[int, dict[str, Any]]:
    """The status and the content of the answer."""
    with server.connect() as connection:
        connection.request("POST", ROUTE, body, headers)
        response = connection.getresponse()
        return response.status, json.load(response)


def time_request(server: Server, file: bytes) -> float:
    started = time.perf_counter()
    status, content = post(server, *make_request(file))
    if status != 200:
        raise ValueError(f"a request failed: {content['error']['message']}")
    return time.perf_counter() - started


def compare(model: str, ct2: str | None, files: list[bytes]) -> None:
    """Prints the table of speed, and the overhead."""
    host, seconds = describe_host(), count_seconds(files)
    print(f"{len(files)} files of {seconds / len(files):.1f} s on average; {host}\n")
    print("| Server | Clients | Seconds of sound per second | Median latency | Longest |")
    print("|---|---|---|---|---|")
    with start_ours(model) as server:
        time_request(server, files[0])  # to warm it up, as the peer is
        for clients in (1, CLIENTS):
            measure("gossamer", server, files * ROUNDS, clients)
        overheads = measure_overheads(model, server, files)
    cores = int(host["cores"])
    for threads, workers in dict.fromkeys([(cores, 1), (1, cores)] if ct2 else []):
        with start(__file__, "--ct2", str(ct2), "--be-peer", str(threads), str(workers)) as server:
            time_request(server, files[0])  # to warm it up
            name = f"faster-whisper, {workers} worker(s) of {threads} thread(s)"
            for clients in (1, CLIENTS) if workers == 1 else (CLIENTS,):
                measure(name, server, files, clients)
    median, mean = statistics.median(overheads), statistics.fmean(overheads)
    print(f"\nOverhead: {1000 * median:.0f} ms in the median, {1000 * mean:.0f} ms on average.")


def count_seconds(files: list[bytes]) -> float:
    return sum(soundfile.info(io.BytesIO(file)).duration for file in files)


def measure(name: str, server: Server, files: list[bytes], clients: int) -> None:
    """Prints a row of the table; each client sends its next file when it has an answer."""
    started = time.perf_counter()
    with ThreadPoolExecutor(clients) as pool:
        latencies = list(pool.map(lambda file: time_request(server, file), files))
    elapsed = time.perf_counter() - started
    throughput, median = count_seconds(files) / elapsed, statistics.median(latencies)
    cells = name, clients, f"{throughput:.1f}", f"{median:.2f} s", f"{max(latencies):.2f} s"
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def measure_overheads(model: str, server: Server, files: list[bytes]) -> list[float]:
    """The seconds by which each request takes longer than the recognizer in this process."""
    recognizer = speech.load(model)
    language = "en" if recognizer.engine.find_language else None

    def time_alone(file: bytes) -> float:
        started = time.perf_counter()
        recognizer.transcribe(io.BytesIO(file), language=language)
        return time.perf_counter() - started

    for file in files:  # to load its programs
        time_alone(file)
    return [time_request(server, file) - time_alone(file) for file in files * 2]


def endure(model: str, num_requests: int) -> None:
    """Prints the server's resources after each tenth of the requests, and then their outcomes."""
    psutil = peers.require("psutil")
    paths = sorted((Path(speech.__file__).parent / "prompts").glob("*.flac"))
    short_paths = [path for path in paths if 1 <= soundfile.info(path).duration <= 2]
    files = [as_wave(audio.read(path, RATE)) for path in short_paths[:23]]
    outcomes: collections.Counter[str] = collections.Counter()
    with start_ours(model) as server, ThreadPoolExecutor(CLIENTS) as pool:
        texts = [post(server, *make_request(file))[1]["text"] for file in files]

        def send(index: int) -> str:
            file, text = files[index % len(files)], texts[index % len(files)]
            if index % 10 == 9:
                fault = FAULTS[index // 10 % len(FAULTS)]
                return f"{fault}: {send_faulty(server, file, fault, seed=index)}"
            status, content = post(server, *make_request(file))
            return f"intact: {status}, {'its own' if content.get('text') == text else 'WRONG'} text"

        process = psutil.Process(server.pid)
        print("| Requests | Resident memory | Open files | Threads |\n|---|---|---|---|")
        for indices in np.array_split(np.arange(num_requests), 10):
            outcomes.update(pool.map(send, indices.tolist()))
            megabytes = process.memory_info().rss / 1e6
            resources = f"{megabytes:.0f} MB | {process.num_fds()} | {process.num_threads()}"
            print(f"| {outcomes.total()} | {resources} |", flush=True)
        time.sleep(1)  # for the server to notice the last client that left
        with server.connect() as connection:
            connection.request("GET", "/health")
            print(f"\nPlaces still taken: {json.load(connection.getresponse())['requests']}")
    print(f"{len(files)} files with {len(set(texts))} different texts")
    for outcome, count in sorted(outcomes.items()):
        print(f"{count:6} {outcome}")


def send_faulty(server: Server, file: bytes, fault: str, seed: int) -> str:
    """Sends a request with one of `FAULTS`, and describes the answer."""
    if fault == "random bytes":
        file = np.random.default_rng(seed).bytes(len(file))
    elif fault == "half a file":
        file = file[: len(file) // 2]
    body, headers = make_request(file)
    if fault in ("broken off", "left before the answer"):
        sent = body[: len(body) // 2] if fault == "broken off" else body
        with server.connect() as connection:
            connection.request("POST", ROUTE, sent, headers)
            time.sleep(0.02)  # for the server to begin
        return "no answer awaited"
    status, content = post(server, body[::-1] if fault == "broken form" else body, headers)
    return f"{status}, {'an error' if 'error' in content else 'a text'}"


if __name__ == "__main__":
    plain_errors.run(main)
