"""The search of an exported recognizer on the telephone prompts: what pruning saves, who is asked.

    gossamer export prompts --output exported
    taskset -c 0 python benchmarks/speech/exported_search.py exported

Decodes the development and test recordings (105) once for each pruning.  Prints word errors, how
many texts are those of the search that drops nothing, and for a second of speech how often each
network runs, how many rows it gets each time, and how many milliseconds it takes; then those that
are left to Python.
"""

import argparse
import math
import time
from pathlib import Path
from typing import Any

from gossamer.speech.corpora.corpus import telephone_prompts
from gossamer.speech.scoring.word_error import word_error_rate
from gossamer.speech.transcriber.transcriber import MODELS, Search, Transcriber

PRUNES = (math.inf, 8.0, 6.0, 5.0, 4.0)


class Counted:
    """A network that counts its calls, rows and seconds."""

    def __init__(self, network: Any):
        self._network = network
        self.calls = self.rows = 0
        self.seconds = 0.0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._network, name)

    def __call__(self, *inputs: Any, **named: Any) -> Any:
        """Runs the network."""
        start = time.perf_counter()
        outputs = self._network(*inputs, **named)
        self.seconds += time.perf_counter() - start
        self.calls += 1
        self.rows += len(next(iter([*inputs, *named.values()])))
        return outputs


def main():
    parser = argparse.ArgumentParser(description="The search of an exported recognizer.")
    parser.add_argument("exported", type=Path, help="folder by `gossamer export`")
    parser.add_argument("--beam", type=int, default=16)
    options = parser.parse_args()
    prompts = telephone_prompts()
    utterances = [split[i] for split in (prompts.dev, prompts.test) for i in range(len(split))]
    transcriber = Transcriber(options.exported)
    encoded = [transcriber.encode(utterance.waveform) for utterance in utterances]
    duration = sum(len(x.waveform) / x.sample_rate for x in utterances)
    names = [name for name in ("joiner", "predictor", *MODELS) if name in transcriber.networks]
    networks = {name: transcriber.networks[name] for name in names}
    heading = "".join(f"{f'{name}: /s, rows, ms':>26}" for name in networks)
    print(f"{'prune':>6}{'WER, %':>8}{'same':>6}{heading}{'Python, ms':>12}")
    unpruned: list[tuple[int, ...]] = []
    for prune in PRUNES:
        counted: dict[str, Any] = {name: Counted(network) for name, network in networks.items()}
        transcriber = transcriber.replace(**counted)
        search = Search(beam=options.beam, prune=prune)
        start = time.perf_counter()
        hypotheses = [transcriber.search(x, search)[0] for x in encoded]
        seconds = time.perf_counter() - start
        labels = [tuple(best.labels) for best in hypotheses]
        unpruned = unpruned or labels
        texts = [transcriber.transcript(best).text for best in hypotheses]
        row = ""
        for counter in counted.values():
            seconds -= counter.seconds
            row += f"{counter.calls / duration:10.1f}{counter.rows / counter.calls:8.1f}"
            row += f"{1e3 * counter.seconds / duration:8.2f}"
        same = sum(a == b for a, b in zip(labels, unpruned, strict=True))
        wrong = word_error_rate([x.text for x in utterances], texts).rate
        row += f"{1e3 * seconds / duration:12.2f}"
        print(f"{prune:>6g}{100 * wrong:8.1f}{same:6}{row}", flush=True)


if __name__ == "__main__":
    main()
