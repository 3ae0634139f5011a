"""Compares the WER, speed and memory of our speech models, Whisper and others on a manifest.

    pip install torch transformers faster-whisper pocketsphinx
    taskset -c 1 gossamer bench recognizers gossamer hybrid speech.tsv
    taskset -c 1 gossamer bench recognizers whisper openai/whisper-tiny.en speech.tsv
    taskset -c 1 gossamer bench recognizers faster-whisper tiny.en speech.tsv
    taskset -c 1 gossamer bench recognizers wav2vec2 facebook/wav2vec2-base-960h speech.tsv
    taskset -c 1 gossamer bench recognizers pocketsphinx default speech.tsv

The test rows of the list are transcribed one by one.  Figures, as Whisper writes them, count as
their digits, 42 as "four two", words in capitals as their letters, and "Mr." as "mister".  Loading
is not counted.  Memory is the most that the process held.  All get whole recordings, so the latency
of the first word is that of the text: the median time for a recording.
"""

import argparse
import math
import re
import resource
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import soxr

from gossamer.benchmarks._harness import peers, plain_errors
from gossamer.cli.search import GraphOptions, SearchOptions
from gossamer.speech.config import bundled, hybrid_folder, packed_recognizer
from gossamer.speech.corpora import corpus
from gossamer.speech.decoding import word_search
from gossamer.speech.runtime import packed_hybrid, packed_transducer
from gossamer.speech.runtime.transcriber.transcriber import Search, Transcriber
from gossamer.speech.scoring.word_error import word_error_rate
from gossamer.speech.text import normalize

WIDE_BAND = 16_000  # Hz, what all but ours want
TITLES = {"Mr.": "mister", "Mrs.": "missus", "Dr.": "doctor"}
Read = Callable[[np.ndarray], str]


def main() -> None:
    parser = argparse.ArgumentParser(description="Errors, speed and memory of a recognizer.")
    parser.add_argument("kind", choices=OPEN)
    parser.add_argument("model", help="name or folder of the model")
    parser.add_argument("list", type=Path, help="recordings with texts, see docs/data.md")
    parser.add_argument("--split", default="test", choices=("dev", "test"))
    parser.add_argument("--arpa", type=Path, help="n-gram language model for a hybrid of ours")
    parser.add_argument("--rescore", type=Path, help="a larger one, for its best texts")
    options = parser.parse_args()
    spoken = getattr(corpus.manifest(options.list), options.split)
    rate, read = OPEN[options.kind](options)
    heard, elapsed = [], []
    for utterance in spoken:
        waveform = soxr.resample(utterance.waveform, utterance.sample_rate, rate)
        start = time.perf_counter()
        heard.append(read(waveform))
        elapsed.append(time.perf_counter() - start)
    errors = word_error_rate(spoken.texts, [normalize(text) for text in heard])
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6  # kB on Linux
    print(
        f"{options.kind} {options.model}: {100 * errors.rate:.1f}% "
        f"({100 * errors.low:.1f} to {100 * errors.high:.1f}) of {errors.words} words wrong, "
        f"real-time factor {sum(elapsed) / spoken.seconds.sum():.3f}, "
        f"latency {np.median(elapsed):.2f} s, {memory:.1f} GB"
    )


def _open_ours(options: argparse.Namespace) -> tuple[int, Read]:
    """A hybrid or a transducer, which read in NumPy."""
    folder = hybrid_folder.find(options.model)
    if folder is None:
        transducer, beam = open_transducer(options.model)
        return (
            transducer.sample_rate,
            lambda waveform: transducer.transcribe(waveform, beam)[0].text,
        )
    model = packed_hybrid.read(folder / hybrid_folder.PACKED)
    search = GraphOptions(arpa=options.arpa, rescore=options.rescore).open_run(folder, model)
    rate = search.model.data.sample_rate
    return rate, lambda waveform: word_search.transcribe_words(search, waveform)[0].text


def open_transducer(name: str) -> tuple[Transcriber, Search]:
    """A run or a bundled transducer, with its bundled decoding options, if any."""
    find = packed_recognizer.run_file if Path(name).is_dir() else packed_recognizer.shipped_file
    bundled_search = SearchOptions(**bundled.shipped_search(name))
    transducer = packed_transducer.read(
        find(name), bundled_search.weighted_paths, bundled_search.length_reward
    )
    return transducer, Search(beam=bundled_search.beam, prune=math.inf)


def _open_transformer(options: argparse.Namespace) -> tuple[int, Read]:
    """Whisper, which writes words, or wav2vec 2.0, which predicts the character of each frame."""
    transformers, torch = peers.require("transformers"), peers.require("torch")
    torch.set_num_threads(1)
    processor = transformers.AutoProcessor.from_pretrained(options.model)
    writes = options.kind == "whisper"
    network = (
        transformers.WhisperForConditionalGeneration if writes else transformers.Wav2Vec2ForCTC
    )
    model = network.from_pretrained(options.model).eval()

    def read(waveform: np.ndarray) -> str:
        inputs = processor(waveform, sampling_rate=WIDE_BAND, return_tensors="pt")
        with torch.no_grad():
            tokens = model.generate(**inputs) if writes else model(**inputs).logits.argmax(-1)
        text = processor.batch_decode(tokens, skip_special_tokens=writes)[0]
        return _as_spoken(text) if writes else text.lower()

    return WIDE_BAND, read


def _open_faster_whisper(options: argparse.Namespace) -> tuple[int, Read]:
    """Whisper in CTranslate2, at its fastest: 8 bits and greedy search."""
    network = peers.require("faster_whisper").WhisperModel
    model = network(options.model, device="cpu", compute_type="int8", cpu_threads=1)

    def read(waveform: np.ndarray) -> str:
        segments, _ = model.transcribe(waveform, beam_size=1, without_timestamps=True)
        return _as_spoken(" ".join(segment.text for segment in segments))

    return WIDE_BAND, read


def _as_spoken(text: str) -> str:
    for short, title in TITLES.items():
        text = text.replace(short, title)
    return re.sub("(?<=[A-Z])(?=[A-Z])", " ", text)


def _open_pocketsphinx(_: argparse.Namespace) -> tuple[int, Read]:
    decoder: Any = peers.require("pocketsphinx").Decoder(loglevel="FATAL")

    def read(waveform: np.ndarray) -> str:
        codes = np.clip(np.round(waveform * 32768), -32768, 32767).astype(np.int16)
        decoder.start_utt()
        decoder.process_raw(codes.tobytes(), full_utt=True)
        decoder.end_utt()
        hypothesis = decoder.hyp()
        return hypothesis.hypstr if hypothesis else ""

    return WIDE_BAND, read


OPEN = {
    "gossamer": _open_ours,
    "whisper": _open_transformer,
    "faster-whisper": _open_faster_whisper,
    "wav2vec2": _open_transformer,
    "pocketsphinx": _open_pocketsphinx,
}


if __name__ == "__main__":
    plain_errors.run(main)
