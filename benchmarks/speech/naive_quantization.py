"""Measures the WER cost of max-value clipping and 4-bit activations for the `english` model.

    python benchmarks/speech/naive_quantization.py speakers.tsv --every 4

Its weights, read as floats, are rounded to the nearest level by each policy, its activations are
calibrated on training recordings, and nothing is trained.  Differences are from `english` itself,
on the test rows of the list, with a 95% interval by a paired bootstrap over recordings.
"""

import argparse
import dataclasses
import functools
import tempfile
from collections.abc import Iterator
from pathlib import Path

import jax
import numpy as np

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.paired_errors import print_differences
from gossamer.core.quantization.in_layers.sites import deploy_variables
from gossamer.core.quantization.policy import dequantize_tree, is_quantized
from gossamer.speech.config import hybrid_folder
from gossamer.speech.corpora import corpus
from gossamer.speech.decoding import hybrid, word_search
from gossamer.speech.features.front_end import WHISPER, recognizer_inputs
from gossamer.speech.jobs import evaluation
from gossamer.speech.networks.calibration import calibrate
from gossamer.speech.networks.policies import TRANSFORMER_POLICIES
from gossamer.speech.runtime import packed_hybrid

SECONDS = 10  # of each recording that calibrates, without padding
BOTH = ("weights", "activations")
ROWS = [
    ("int8", BOTH),
    *((name, parts) for name in ("int4_paper", "int4_max") for parts in (BOTH[:1], BOTH[1:], BOTH)),
]


def main() -> None:
    parser = argparse.ArgumentParser(description="Rounds `english` by other policies.")
    parser.add_argument("list", type=Path, help="recordings with texts, see docs/data.md")
    parser.add_argument("--every", type=int, default=1, help="read only every n-th test recording")
    options = parser.parse_args()
    data = corpus.manifest(options.list, split_by="speakers")
    if not np.any(data.train.seconds >= SECONDS):
        raise ValueError(f"Calibration needs training recordings of {SECONDS} s or more; add some.")
    spoken = data.test[:: options.every]
    search = word_search.open_run(hybrid_folder.ENGLISH)

    def score(title: str, variant: hybrid.Hybrid) -> tuple[str, evaluation.Evaluation]:
        with tempfile.TemporaryDirectory() as folder:
            hybrid.save(path := Path(folder) / hybrid_folder.PACKED, variant)
            variant_search = dataclasses.replace(search, model=packed_hybrid.read(path))
        read = functools.partial(word_search.transcribe, variant_search)
        title += f", {zeros(variant):.0%} of the codes 0"
        return title, evaluation.evaluate_reader(read, spoken, timed=False)

    print_differences(spoken.texts, (score(*variant) for variant in variants(data)))


def variants(data: corpus.Corpus) -> Iterator[tuple[str, hybrid.Hybrid]]:
    """`english`, and then each of ROWS."""
    source = hybrid.read_run(hybrid_folder.ENGLISH)
    yield "english", source
    params = dequantize_tree(source.params["params"])

    long = np.flatnonzero(data.train.seconds >= SECONDS)
    chosen = np.random.default_rng(0).permutation(long)[:8]
    rows = [data.train[int(i)].waveform[None, : SECONDS * data.sample_rate] for i in chosen]

    def read(batch):
        return recognizer_inputs(source.data, batch["row"], 0 * batch["row"], WHISPER)

    for name, parts in ROWS:
        whole = TRANSFORMER_POLICIES[name]
        policy = dataclasses.replace(whole, **{part: () for part in BOTH if part not in parts})
        batches = ({"row": row} for row in rows)
        clips = calibrate(source.model.copy(policy=policy), params, batches, read)
        variables = deploy_variables(policy, {"params": params, "clips": clips})
        yield f"{name}, {' and '.join(parts)}", source._replace(params=variables, quantize=policy)


def zeros(model: hybrid.Hybrid) -> float:
    """The share of the quantized weights that are zero."""
    leaves = filter(is_quantized, jax.tree.leaves(model.params, is_leaf=is_quantized))
    is_zero = [np.ravel(leaf.codes == 0) for leaf in leaves]
    return float(np.concatenate(is_zero).mean()) if is_zero else 0.0


if __name__ == "__main__":
    plain_errors.run(main)
