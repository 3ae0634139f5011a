"""A hybrid on Whisper's encoder with packed weights, beside the same weights in float32.

    OPENBLAS_NUM_THREADS=1 taskset -c 0 python benchmarks/speech/hybrid_products.py speakers.tsv

Each test recording of the list is decoded by both paths in turn.  Prints the seconds in products
with weights and in all, and word errors with a paired interval.
"""

import argparse
import dataclasses
import json
import time
from pathlib import Path

import numpy as np
from prompts_paired import difference, wrong_words

from gossamer.benchmarks._harness import plain_errors
from gossamer.core.quantization.files import packed_file
from gossamer.speech.config import hybrid_folder
from gossamer.speech.corpora import corpus
from gossamer.speech.decoding import word_search
from gossamer.speech.runtime import packed_hybrid
from gossamer.speech.runtime.array_layers import Layers


class TimedLayers(Layers):
    """Counts the seconds of products."""

    seconds = 0.0

    def project(self, name: str, x: np.ndarray) -> np.ndarray:
        """See `Layers.project`."""
        start = time.perf_counter()
        y = super().project(name, x)
        self.seconds += time.perf_counter() - start
        return y


def main() -> None:
    parser = argparse.ArgumentParser(description="Packed weights of a hybrid, and their floats.")
    parser.add_argument("list", type=Path, help="recordings with texts, see docs/data.md")
    parser.add_argument("--model", default="english", help="a name or a folder")
    options = parser.parse_args()
    folder = hybrid_folder.find(options.model) or Path(options.model)
    path = folder / hybrid_folder.PACKED
    model = packed_hybrid.read(path)
    header, tensors = packed_file.read_tensors(path, [packed_hybrid.WHISPER_FORMAT], "hybrid", "")
    packed = packed_file.decode(tensors, json.loads(header["codes"]))
    floats = {name: getattr(stored, "numbers", stored) for name, stored in packed.items()}
    layers = {"float32": TimedLayers(floats, None), "packed": TimedLayers(packed, None)}
    search = word_search.open_run(folder, model=model)
    spoken = corpus.manifest(options.list, sample_rate=model.data.sample_rate).test
    heard, seconds = {name: [] for name in layers}, dict.fromkeys(layers, 0.0)
    for utterance in spoken:
        for name, timed_layers in layers.items():
            start = time.perf_counter()
            changed = dataclasses.replace(search, model=model._replace(layers=timed_layers))
            heard[name].append(word_search.transcribe_words(changed, utterance.waveform)[0].text)
            seconds[name] += time.perf_counter() - start
    lengths = np.array([len(text.split()) for text in spoken.texts])
    wrong = {name: wrong_words(spoken.texts, texts) for name, texts in heard.items()}
    print(f"{spoken.seconds.sum():.0f} s of speech, {lengths.sum()} words")
    for name, timed_layers in layers.items():
        print(
            f"{name}: products {timed_layers.seconds:.1f} s, in all {seconds[name]:.1f} s, "
            f"{wrong[name].sum() / lengths.sum():.2%} wrong, "
            f"{difference(wrong[name] - wrong['float32'], lengths)}"
        )


if __name__ == "__main__":
    plain_errors.run(main)
