"""Compares how well `Explainer` and kronfluence predict retraining (linear datamodeling score).

    pip install 'torch>=2.13' transformers kronfluence==1.0.1
    python benchmarks/language/index_faithfulness.py trec.tsv

MiniLM is fine-tuned on some training texts of a table, and again on random halves of them; its
embeddings stay as they are.  The queries are the log odds of the labels of other training texts, or
with `--split test` of test texts.  Trainings that the run folder has are not repeated.
"""

import argparse
import tempfile
from pathlib import Path

import jax
import numpy as np
from scipy.special import logsumexp

from gossamer.benchmarks._harness import fine_tuning, kronfluence_peer, plain_errors
from gossamer.core.attribution import faithfulness
from gossamer.core.files import whole_file, whole_folder
from gossamer.core.training import host_memory
from gossamer.language import Explainer
from gossamer.language.hub import bert, minilm
from gossamer.language.texts import data

PASSES, PEAK = 3, 2e-4  # of a training: passes over the texts, peak learning rate


def log_odds(model: bert.PretrainedClassifier, texts: list[data.Text]) -> np.ndarray:
    logits = bert.logits(model, [text.text for text in texts])
    is_label = np.eye(logits.shape[1], dtype=bool)[[text.label for text in texts]]
    return logits[is_label] - logsumexp(np.where(is_label, -np.inf, logits), 1)


def main() -> None:
    parser = argparse.ArgumentParser(description="Linear datamodeling scores beside kronfluence.")
    parser.add_argument("table")
    parser.add_argument("--texts", type=int, default=600, help="to train on")
    parser.add_argument("--queries", type=int, default=100)
    parser.add_argument("--subsets", type=int, default=40)
    parser.add_argument("--split", choices=["dev", "test"], default="dev")
    parser.add_argument("--run", type=Path, default=Path("runs/index-faithfulness"))
    options = parser.parse_args()
    host_memory.keep_freed_memory()
    corpus, generator = data.load_corpus(options.table), np.random.default_rng(0)
    shuffled, test = (
        [split[i] for i in generator.permutation(len(split))]
        for split in (corpus.train, corpus.test)
    )
    train, both = shuffled[: options.texts], shuffled[-options.queries :] + test[: options.queries]
    folder = options.run / f"{data.digest(train + both):.12}"
    trainer = fine_tuning.Trainer(minilm.FOLDER, corpus.classes, train, PASSES, PEAK)
    if not (folder / "model").exists():
        with whole_folder.draft(folder / "model") as draft:
            bert.write_folder(draft, trainer.train(np.ones(len(train))))
    subsets, retrained_odds = [], []
    for number in range(options.subsets):
        subsets.append(*faithfulness.draw_subsets(jax.random.key(number), 1, len(train), 0.5))
        if not (path := folder / f"{number}.txt").exists():
            odds = log_odds(trainer.train(subsets[-1]), both)
            whole_file.write_text(path, " ".join(map(str, odds)))
        retrained_odds.append(np.loadtxt(path))
    part = slice(options.queries, None) if options.split == "test" else slice(options.queries)
    model, queries = bert.load(folder / "model"), both[part]
    with tempfile.TemporaryDirectory() as scratch:
        explainer = Explainer(model, train, folder=scratch)
        asked = [text.text for text in queries], [text.label for text in queries]
        scores = {"gossamer": explainer.influence(*asked)}
    for damping, of_method in kronfluence_peer.influence(model.name, train, queries, (1e-8, None))[
        0
    ]:
        scores[f"kronfluence, damping {damping or 'by its heuristic'}"] = of_method
    print(f"{np.mean(log_odds(model, queries) > 0):.0%} of the labels have over half of the odds")
    for name, of_method in scores.items():
        lds = faithfulness.datamodeling_score(
            of_method, np.array(subsets), -np.array(retrained_odds)[:, part]
        )
        print(f"| {name} | {lds.mean():.3f} ± {lds.std() / len(lds) ** 0.5:.3f} |")


if __name__ == "__main__":
    plain_errors.run(main)
