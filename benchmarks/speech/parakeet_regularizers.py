"""Compares Parakeet's WER with and without four RNN-T regularizers when fine-tuning overfits.

    gossamer bench parakeet_regularizers accented.tsv

Adapters are trained on every eighth training row for six epochs, and all of their change is kept.
The pairs of arXiv:2203.15176 and arXiv:2108.10803 are tried at the strengths below with seed 0, and
keep those of the fewest errors on the development rows. Then the plain run and both pairs run with
three seeds, and only these are scored on the test rows. N-best lists are those of the first plain
run. Differences are from the plain runs, with a 95% interval by a paired bootstrap over recordings.
Non-words are those that the CMU dictionary lacks, which comes with the extra `hybrid`.
What was interrupted goes on; of a finished run only the logs and transcripts are kept.
"""

import argparse
import json
import shutil
import warnings
from pathlib import Path

import cattrs
import numpy as np
from whisper_regularizers import name_of, print_differences, switch_on, write_list

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.ablation import merge
from gossamer.benchmarks._harness.paired_errors import wrong_words
from gossamer.cli import alternatives
from gossamer.core.files import whole_file
from gossamer.core.runs import metrics
from gossamer.core.training.host_memory import keep_freed_memory
from gossamer.speech.config.fine_tuning_folder import MODEL, PACKED
from gossamer.speech.config.parakeet import ParakeetData, ParakeetRun
from gossamer.speech.graphs import lexicon
from gossamer.speech.jobs import fine_tuning_report, parakeet
from gossamer.speech.scoring.whisper_normalizer import normalize
from gossamer.speech.training.fine_tuning import written_corpus

Changes = dict[str, float]  # the strength of each regularizer that is on

EVERY, SEEDS = 8, (0, 1, 2)
PLAIN = {
    "interpolation": 1.0,
    # Length perturbation keeps the mean length, but needs some room in a window.
    "data": {"windows": (3.6, 5.0, 9.0)},
    "optimizer": {"epochs": 6},
    "checkpoint_every": 50,
}
# Length: the share of frames that start a run of three, dropped and inserted. SwitchOut: its
# temperature, at which 0.16, 0.58 and 1.05 tokens of a text are replaced. Else probabilities.
PAIRS = (
    [{"length": x, "n-best": y} for x, y in ((0.01, 0.05), (0.03, 0.1), (0.06, 0.2))],
    [{"SwitchOut": x, "sampling": y} for x, y in ((0.5, 0.1), (1.0, 0.2), (1.5, 0.3))],
)


def main() -> None:
    parser = argparse.ArgumentParser(description="Fine-tunes with and without regularizers.")
    parser.add_argument("list", type=Path, help="speechocean762, split by speakers")
    parser.add_argument("--folder", type=Path, default=Path("runs/parakeet-regularizers"))
    parser.add_argument("--model", default="parakeet")
    options = parser.parse_args()
    keep_freed_memory(1 / 8)
    warnings.filterwarnings("ignore", "Parakeet is unsure")
    study = Study(options.list, options.folder, options.model)
    print(f"{study.describe_dev({})}; losses of the run:", flush=True)
    for line in metrics.read_log(options.folder / "plain-0"):
        print(*(f"{k} {x:.4g}" for k, x in line.items() if k == "step" or k.endswith("loss")))
    rows: list[Changes] = [{}]
    for strengths in PAIRS:
        for changes in strengths:
            print(study.describe_dev(changes), flush=True)
        rows.append(min(strengths, key=study.rate_on_dev))
    errors = np.array([[study.errors(row, seed, "test") for row in rows] for seed in SEEDS])
    print_differences(rows, errors, study.words("test"))
    for row in rows:
        counts = [study.count_non_words(row, seed, "test") for seed in SEEDS]
        print(f"{name_of(row)}: non-words on test by seed:", *counts)


class Study:
    """The runs of one list, each trained and transcribed once."""

    def __init__(self, path: Path, folder: Path, model: str):
        self.folder, self.model = folder, model
        self.dictionary = lexicon.cmu()
        self.list, self.nbest = folder / "list.tsv", folder / "nbest.jsonl"
        write_list(path, EVERY, self.list)
        tokens = fine_tuning_report.open_tokens(model)
        corpus = written_corpus.load(ParakeetData(str(self.list)), tokens).corpus
        self.held_out = {"dev": corpus.dev, "test": corpus.test}

    def words(self, split: str) -> np.ndarray:
        """Of each reference."""
        return np.array([len(normalize(x, "en").split()) for x in self.held_out[split].texts])

    def rate_on_dev(self, changes: Changes) -> float:
        """The word error rate of the first seed."""
        return self.errors(changes, 0, "dev").sum() / self.words("dev").sum()

    def describe_dev(self, changes: Changes) -> str:
        """A line with the errors and non-words of the first seed."""
        rate, non_words = self.rate_on_dev(changes), self.count_non_words(changes, 0, "dev")
        return f"{name_of(changes)}: {rate:.1%} and {non_words} non-words on dev"

    def errors(self, changes: Changes, seed: int, split: str) -> np.ndarray:
        """Wrong words of each recording."""
        references = [normalize(text, "en") for text in self.held_out[split].texts]
        return wrong_words(references, self._transcripts(changes, seed, split))

    def count_non_words(self, changes: Changes, seed: int, split: str) -> int:
        """How many words of a run's transcripts the dictionary lacks; only letters count."""
        words = " ".join(self._transcripts(changes, seed, split)).split()
        return sum(word.isalpha() and word not in self.dictionary for word in words)

    def _transcripts(self, changes: Changes, seed: int, split: str) -> list[str]:
        """The normalized transcripts of a run, which is trained if it has none yet."""
        run = self.folder / f"{name_of(changes)}-{seed}"
        if not (path := run / "transcripts.json").exists():
            self._train(run, changes, seed)
            heard = {
                name: [x.transcripts[0].text for x in fine_tuning_report.transcribe(run, rows)]
                for name, rows in self.held_out.items()
                if name == "test" or seed == 0
            }
            whole_file.write_text(path, json.dumps(heard))
            (run / PACKED).unlink()
            for name in MODEL, "checkpoints":  # 3 GB
                shutil.rmtree(run / name)
        return [normalize(text, "en") for text in json.loads(path.read_text())[split]]

    def _train(self, run: Path, changes: Changes, seed: int) -> None:
        is_first = not changes and seed == 0
        config = ParakeetRun(self.model, seed=seed, validate_every=40 * is_first, run=run)
        fields = cattrs.unstructure(config)
        for part in PLAIN, {"data": {"corpus": str(self.list)}}, switch_on(changes, self.nbest):
            merge(fields, part)
        parakeet.train(cattrs.structure(fields, ParakeetRun))
        if is_first:
            words = f"--data={self.list}", f"--output={self.nbest}", "--beam=8", "--number=5"
            alternatives.main([str(run), *words])


if __name__ == "__main__":
    plain_errors.run(main)
