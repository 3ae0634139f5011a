"""Compares gossip and compression with synchronous SGD on speech, at increasing batch sizes.

    python benchmarks/speech/speech_learners.py speech.tsv
    python benchmarks/speech/speech_learners.py speech.tsv --batches 1 8 --methods ssgd scalecom_65

Eight learners train new top layers for the bundled recognizer (`analysis/speech_study.py`) on the
rows `train` of a list of recordings; cross-entropy and word error rate are of its rows `test`.
Finished runs are kept, so the same command resumes.
"""

import argparse
import dataclasses
import itertools
import json
from pathlib import Path

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks.analysis import encoded_speech, speech_study
from gossamer.core.runs import data_digest
from gossamer.core.training import host_memory, runner
from gossamer.speech.config.hybrid_folder import ENGLISH, PACKED
from gossamer.speech.corpora import corpus
from gossamer.speech.decoding import word_search
from gossamer.speech.runtime import packed_hybrid
from gossamer.vision.study_config import METHODS

BEAM = 10.0  # with the default, the search takes as long as the training


def main() -> None:
    parser = argparse.ArgumentParser(description="Trains acoustic models by several methods.")
    parser.add_argument("recordings", type=Path, help="list of recordings, see docs/data.md")
    parser.add_argument("--run", type=Path, default=Path("runs/speech-study"))
    usual = ["ssgd", "ssgd_star", "dpsgd", "dpsgd_random"]
    methods = [name for name in METHODS if not name.startswith("sparse")]  # which need other SGD
    parser.add_argument("--methods", nargs="+", choices=methods, default=usual)
    parser.add_argument("--batches", nargs="+", type=int, default=[1, 4, 16, 32], help="factors")
    parser.add_argument("--rates", nargs="+", type=float, default=[1.0], help="further factors")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--steps", type=int, default=4096, help="at the base batch")
    options = parser.parse_args()
    grid = itertools.product(options.seeds, options.batches, options.rates, options.methods)
    runs = {
        f"{method}-b{batch}-r{rate:g}-n{options.steps}-s{seed}": speech_study.configure(
            method, batch=batch, rate=rate, steps=options.steps, seed=seed
        )
        for seed, batch, rate, method in grid
    }
    host_memory.keep_freed_memory()
    recordings = corpus.manifest(options.recordings)
    digests = data_digest.digest({"train": recordings.train.texts, "test": recordings.test.texts})
    print(f"{'run':40}{'loss':>9}{'WER':>8}")
    for name, config in runs.items():
        result = runner.open_run(config, options.run / name, digests) / "result.json"
        if not result.exists():
            runner.write_result(result, measure(config, recordings, result.parent))
        metrics = json.loads(result.read_text(encoding="utf-8"))
        loss = f"{metrics['loss']:.3f}" if "loss" in metrics else "diverged"
        errors = f"{metrics['wer']:.1%}" if "wer" in metrics else "-"
        print(f"{name:40}{loss:>9}{errors:>8}", flush=True)


def measure(
    config: speech_study.Config, recordings: corpus.Corpus, folder: Path
) -> dict[str, float]:
    """Trains and evaluates one run; all runs beside it share the encoded recordings."""
    test = encoded_speech.cached(ENGLISH, recordings.test, folder.parent)
    train = encoded_speech.cached(ENGLISH, recordings.train, folder.parent)
    search = word_search.open_run(ENGLISH, model=packed_hybrid.read(ENGLISH / PACKED))
    try:
        layers = speech_study.train(config, train, len(search.model.log_priors), folder)
    except FloatingPointError:
        return {}
    return speech_study.evaluate(layers, test, dataclasses.replace(search, beam=BEAM))


if __name__ == "__main__":
    plain_errors.run(main)
