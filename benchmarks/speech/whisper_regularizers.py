"""Compares Whisper's WER with and without four RNN-T regularizers when fine-tuning overfits.

    gossamer bench whisper_regularizers accented.tsv

All weights of whisper-tiny are trained on every tenth training row, for four epochs, and the last
model is scored in float.  Each regularizer (arXiv:2203.15176, arXiv:2108.10803) is tried at the
strengths below with seed 0, and keeps that of the fewest errors on the development rows.  Then each
alone and the papers' two pairs run with three seeds, and only these runs see the test rows.  N-best
lists are those of the model after one epoch, which still errs on its training rows.  Differences
are from the plain runs, with a 95% interval by a paired bootstrap over recordings.  What was
interrupted goes on.
"""

import argparse
import shutil
from pathlib import Path

import cattrs
import numpy as np
from whisper_adaptation import read_split, transcribe

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.ablation import merge
from gossamer.benchmarks._harness.paired_errors import difference, wrong_words
from gossamer.cli import alternatives
from gossamer.core.runs import metrics
from gossamer.core.training.host_memory import keep_freed_memory
from gossamer.speech.config.whisper import WhisperRun
from gossamer.speech.corpora.list_formats import open_list
from gossamer.speech.jobs import whisper
from gossamer.speech.scoring.whisper_normalizer import normalize

EVERY, EPOCHS, SEEDS = 10, 4, (0, 1, 2)
PLAIN = {
    "start_from": "openai/whisper-tiny",
    "rank": 0,
    "interpolation": 1.0,
    "data": {"language": "en", "windows": (3.5, 5.0, 9.0), "join_probability": 0.0},
    "optimizer": {"epochs": EPOCHS, "peak_learning_rate": 5e-5},
    "validate_every": 0,
    "checkpoint_every": 1000,
}
STRENGTHS = {
    "length": (0.02, 0.06),  # frames that start a run of three, dropped and inserted
    "n-best": (0.1, 0.3),
    "SwitchOut": (0.5, 1.5),  # temperature: 0.16 and 1.05 tokens of a text are replaced
    "sampling": (0.1, 0.3),
}
ROWS = [[], *([x] for x in STRENGTHS), ["length", "n-best"], ["SwitchOut", "sampling"]]


def main() -> None:
    parser = argparse.ArgumentParser(description="Fine-tunes with and without each regularizer.")
    parser.add_argument("list", type=Path, help="speechocean762, split by speakers")
    parser.add_argument("--folder", type=Path, default=Path("runs/whisper-regularizers"))
    options = parser.parse_args()
    keep_freed_memory(1 / 8)
    study = Study(options.list, options.folder)
    print(f"plain: {study.rate({}, 0, 'dev'):.1%} on dev; losses of the run:", flush=True)
    for line in metrics.read_log(study.train({}, 0)):
        print(*(f"{k} {x:.4g}" for k, x in line.items() if k == "step" or k.endswith("loss")))
    chosen = {}
    for name, strengths in STRENGTHS.items():
        rates = {x: study.rate({name: x}, 0, "dev") for x in strengths}
        chosen[name] = min(rates, key=rates.__getitem__)
        print(f"{name}:", *(f"{x} gives {rate:.1%}" for x, rate in rates.items()), flush=True)
    rows = [{name: chosen[name] for name in row} for row in ROWS]
    errors = np.array([[study.errors(row, seed, "test") for row in rows] for seed in SEEDS])
    print_differences(rows, errors, study.words("test"))


def print_differences(rows: list[dict[str, float]], errors: np.ndarray, words: np.ndarray) -> None:
    """Rates by seed, and the difference from the first row; `errors` are [seeds, rows, texts]."""
    for row, row_errors in zip(rows, errors.swapaxes(0, 1), strict=True):
        rates = ", ".join(f"{x:.1%}" for x in row_errors.sum(axis=1) / words.sum())
        change = difference((row_errors - errors[:, 0]).mean(0), words)
        print(f"{name_of(row):30}{rates:>22}{change:>24}")


def name_of(changes: dict[str, float]) -> str:
    return "+".join(f"{name}-{x}" for name, x in changes.items()) or "plain"


def write_list(source: Path, every: int, path: Path) -> None:
    """A list with every so many training rows of another, and all its other rows."""
    rows = [columns for _, columns in open_list(source) if isinstance(columns, dict)]
    train = [x for x in rows if x["split"] == "train"][::every]
    kept = train + [x for x in rows if x["split"] != "train"]
    lines = (f"{source.parent.absolute() / x['audio']}\t{x['text']}\t{x['split']}" for x in kept)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(["audio\ttext\tsplit", *lines]) + "\n")


def switch_on(changes: dict[str, float], nbest: Path) -> dict:
    """The fields of a run that has some regularizers, each at a strength."""
    fraction = changes.get("length", 0.0)
    length = {"drop_fraction": fraction, "insert_fraction": fraction, "drop_run": 3}
    return {
        "augmentation": {"length_perturb": length | {"probability": 0.7 * bool(fraction)}},
        "label_noise": {
            "switchout": changes.get("SwitchOut", 0.0),
            "scheduled_sampling": changes.get("sampling", 0.0),
            "nbest": changes.get("n-best", 0.0),
            "alternatives": str(nbest),
        },
    }


class Study:
    """The runs of one list, each trained and scored once."""

    def __init__(self, path: Path, folder: Path):
        self.folder, self.list, self.nbest = folder, folder / "list.tsv", folder / "nbest.jsonl"
        write_list(path, EVERY, self.list)
        self.held_out = {split: read_split(str(self.list), split) for split in ("dev", "test")}

    def words(self, split: str) -> np.ndarray:
        """Of each reference."""
        return np.array([len(normalize(x, "en").split()) for x in self.held_out[split].texts])

    def rate(self, changes: dict[str, float], seed: int, split: str) -> float:
        """The word error rate."""
        return self.errors(changes, seed, split).sum() / self.words(split).sum()

    def errors(self, changes: dict[str, float], seed: int, split: str) -> np.ndarray:
        """Wrong words of each recording."""
        held_out = self.held_out[split]
        heard = transcribe(self.train(changes, seed), held_out, self.folder / "transcripts", 32)
        return wrong_words([normalize(text, "en") for text in held_out.texts], heard)

    def train(self, changes: dict[str, float], seed: int) -> Path:
        """The folder of a finished run."""
        run_fields = switch_on(changes, self.nbest)
        run_fields |= {"seed": seed, "validate_every": 0 if changes or seed else 15}
        if "n-best" in changes:
            early = self._run("early", {"optimizer": {"steps": 25}})
            words = f"--data={self.list}", f"--output={self.nbest}", "--beam=4", "--number=4"
            alternatives.main([str(early), *words])
        return self._run(f"{name_of(changes)}-{seed}", run_fields)

    def _run(self, name: str, run_fields: dict) -> Path:
        fields = cattrs.unstructure(WhisperRun(run=self.folder / name))
        for part in (PLAIN, {"data": {"corpus": str(self.list)}}, run_fields):
            merge(fields, part)
        folder = whisper.train(cattrs.structure(fields, WhisperRun))
        shutil.rmtree(folder / "checkpoints", ignore_errors=True)  # 450 MB
        return folder


if __name__ == "__main__":
    plain_errors.run(main)
