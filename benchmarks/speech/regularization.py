"""Tests whether length perturbation, label noise and synthetic speech help a multi-speaker RNN-T.

    gossamer bench regularization librispeech.tsv
    gossamer bench regularization librispeech.tsv --changes plain together --steps 5000
    gossamer bench regularization librispeech.tsv --changes synthetic --synthetic more.tsv

Each run trains a small transducer on the network of `english` from nothing, with changes of
arXiv:2108.10803 and arXiv:2203.15176, in a folder of its own: what was interrupted goes on.
The wrong words of each development and test recording, by greedy search with the last model, go
into `regularization.json` beside this script, and such a run is not trained again.  N-best lists
are those of the plain run of seed 0 and 2,000 steps.  Differences are from the plain runs of the
same seeds and steps, with a 95% interval by a paired bootstrap over recordings.
"""

import argparse
from pathlib import Path
from typing import NamedTuple

import cattrs
import numpy as np

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.ablation import merge, read_results, store_result
from gossamer.benchmarks._harness.paired_errors import difference, wrong_words
from gossamer.speech.config.presets import CONFIGS
from gossamer.speech.config.run import SpeechConfig
from gossamer.speech.corpora.corpus import Corpus
from gossamer.speech.jobs import alternatives, evaluation, transducer
from gossamer.speech.training import training_data

RESULTS = Path(__file__).with_suffix(".json")
STEPS = 2000
PLAIN = {
    "data": {"buckets": ((9.0, 6), (16.0, 4)), "on_error": "skip"},
    "model": {"encoder_layers": 1, "encoder_size": 128, "predictor_size": 128, "joiner_size": 96},
    "optimizer": {"ctc_steps": 100, "peak_learning_rate": 6e-3},
}
# The papers' values are not known.  These drop and insert a seventh of the frames, replace a
# twentieth of the predictor's letters, draw up to a tenth of them, and swap a tenth of the texts.
LENGTHS = {"drop_fraction": 0.05, "drop_run": 3, "insert_fraction": 0.05, "insert_run": 3}
PAPERS = {
    "length": {"augmentation": {"length_perturb": {"probability": 0.7, **LENGTHS}}},
    "SwitchOut": {"label_noise": {"switchout": 0.16, "switchout_exact": True}},
    "sampling": {"label_noise": {"scheduled_sampling": 0.1}},
    "n-best": {"label_noise": {"nbest": 0.1}},
}
CHANGES = {
    "plain": [],
    **{name: [change] for name, change in PAPERS.items()},
    "together": list(PAPERS.values()),
    "synthetic": [],  # has another list
}


class Run(NamedTuple):
    """One training of the study."""

    change: str = "plain"
    steps: int = STEPS
    seed: int = 0

    @property
    def name(self) -> str:
        """Of its folder and its result."""
        return f"{self.change}-{self.steps}-{self.seed}"


def main() -> None:
    parser = argparse.ArgumentParser(description="Trains with and without each regularizer.")
    parser.add_argument("list", type=Path, help="LibriSpeech's train-clean-5, split by speakers")
    parser.add_argument("--synthetic", type=Path, help="that list with synthetic rows to train on")
    parser.add_argument("--changes", nargs="*", choices=CHANGES, default=list(CHANGES)[:-1])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--steps", type=int, default=STEPS, help="of each training")
    parser.add_argument("--folder", type=Path, default=Path("runs/regularization"))
    options = parser.parse_args()
    if "synthetic" in options.changes and options.synthetic is None:
        raise ValueError("The change `synthetic` needs its list; name it by `--synthetic`.")
    data = training_data.load_corpus(configure(Run(), options))
    for run in (Run(x, options.steps, seed) for seed in options.seeds for x in options.changes):
        if run.name not in read_results(RESULTS):
            store_result(run.name, count_errors(run, data, options), RESULTS)
    print_table(data, options.steps, options.seeds)


def configure(run: Run, options: argparse.Namespace) -> SpeechConfig:
    """The preset `english` with a smaller network and the run's change."""
    fields = cattrs.unstructure(CONFIGS["english"].config)
    run_fields = {
        "data": {"corpus": str(options.synthetic if run.change == "synthetic" else options.list)},
        "label_noise": {"alternatives": str(options.folder / "nbest.jsonl")},
        "optimizer": {"steps": run.steps},
    }
    for part in (PLAIN, run_fields, *CHANGES[run.change]):
        merge(fields, part)
    return cattrs.structure(fields | {"seed": run.seed, "validate_every": run.steps}, SpeechConfig)


def train(run: Run, data: Corpus, options: argparse.Namespace):
    """The recognizer of a run, which is trained unless it was."""
    config, folder = configure(run, options), options.folder / run.name
    if not (folder / transducer.PACKED).exists():
        if config.label_noise.nbest:
            plain = train(Run(), data, options)
            alternatives.decode(options.folder / "nbest.jsonl", "plain", plain, data.train, beam=8)
        transducer.train(config, folder)
    return transducer.read_run(folder)


def count_errors(run: Run, data: Corpus, options: argparse.Namespace) -> np.ndarray:
    """Wrong words of each development and test recording."""
    model, held_out = train(run, data, options), [*data.dev, *data.test]
    heard = evaluation.evaluate(model, held_out, timed=False).transcripts
    return wrong_words(
        [utterance.text for utterance in held_out], [transcript.text for transcript in heard]
    )


def print_table(data: Corpus, steps: int, seeds: list[int]) -> None:
    """Of the runs that are finished and have a plain one of their seed."""
    known = {name: np.array(errors) for name, errors in read_results(RESULTS).items()}
    lengths = np.array([len(text.split()) for text in (*data.dev.texts, *data.test.texts)])
    if any(len(errors) != len(lengths) for errors in known.values()):
        raise ValueError(f"{RESULTS} is of other recordings; set it aside to study this list.")
    print(f"{'':12}{'WER of each seed, %':>22}{'mean':>7}{'difference (95%)':>24}")
    for change in CHANGES:
        names = [[Run(x, steps, seed).name for x in (change, "plain")] for seed in seeds]
        if pairs := [(known[a], known[b]) for a, b in names if a in known and b in known]:
            errors, plain = np.swapaxes(pairs, 0, 1)
            rates = 100 * errors.sum(axis=1) / lengths.sum()
            more = "" if change == "plain" else difference(np.mean(errors - plain, axis=0), lengths)
            rates_by_seed = ", ".join(f"{rate:.1f}" for rate in rates)
            print(f"{change:12}{rates_by_seed:>22}{rates.mean():7.1f}{more:>24}")


if __name__ == "__main__":
    plain_errors.run(main)
