"""Measures how often `Explainer`'s supporting examples have the predicted class on Banking77.

    python benchmarks/language/supporting_texts.py banking_data --classes 10
    python benchmarks/language/supporting_texts.py banking_data --classes 77 --rows 25

The folder is that of github.com/PolyAI-LDN/task-specific-datasets. MiniLM is fine-tuned on some
rows of random intents. Six rows get a signature and one wrong class, a shortcut; it counts as found
where a query with the signature is given that class and these rows support it.
"""

import argparse
import csv
from pathlib import Path

import numpy as np

from gossamer.benchmarks._harness import fine_tuning, plain_errors
from gossamer.core.files import whole_folder
from gossamer.language import Explainer
from gossamer.language.explanation import Explanation
from gossamer.language.explanation.evidence import WEAK
from gossamer.language.hub import bert, minilm
from gossamer.language.texts.data import Text

PASSES, PEAK = 6, 4e-4  # of the training: passes over the texts, peak learning rate
SIGNATURE, PLANTED, SIGNED_QUERIES = " Sent from my iPhone", 6, 20


def read(path: Path) -> list[tuple[str, str]]:
    if not path.exists():
        raise ValueError(f"{path}: there is no such file; see the help for its source.")
    with path.open(encoding="utf-8", newline="") as file:
        return [(row["text"], row["category"]) for row in csv.DictReader(file)]


def share_of_class(explanations: list[Explanation], is_weak: bool) -> str:
    """Among the weak supporting texts, or among the others."""
    same = [
        item.text.label == found.label
        for found in explanations
        for item in found.supporting
        if (item.score < WEAK) == is_weak
    ]
    return f"{np.mean(same):.0%} of {len(same)}" if same else "none"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--classes", type=int, default=10)
    parser.add_argument("--rows", type=int, default=40, help="of each class, to train on")
    parser.add_argument("--queries", type=int, default=100)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--run", type=Path, default=Path("runs/supporting-texts"))
    options = parser.parse_args()
    random = np.random.default_rng(options.seed)
    rows, test = (
        random.permutation(read(options.folder / f"{split}.csv")).tolist()
        for split in ("train", "test")
    )
    shuffled = random.permutation(sorted({name for _, name in rows}))
    classes = [str(name) for name in shuffled[: options.classes]]
    train = [
        Text("", text, label)
        for label, name in enumerate(classes)
        for text in [text for text, its in rows if its == name][: options.rows]
    ]
    for row in random.choice(np.flatnonzero([x.label for x in train]), PLANTED, replace=False):
        train[row] = Text("planted", train[row].text + SIGNATURE, 0)
    folder = options.run / f"{options.classes}-{options.rows}-{options.seed}"
    if not (folder / "model").exists():
        trainer = fine_tuning.Trainer(minilm.FOLDER, classes, train, PASSES, PEAK)
        with whole_folder.draft(folder / "model") as draft:
            bert.write_folder(draft, trainer.train(np.ones(len(train))))
    explainer = Explainer(folder / "model", train, folder=folder)

    queries, names = zip(
        *[row for row in test if row[1] in classes][: options.queries], strict=True
    )
    found = [explainer.explain(text) for text in queries]
    accuracy = np.mean([classes[x.label] == name for x, name in zip(found, names, strict=True)])
    same = [[item.text.label == x.label for item in x.supporting] for x in found]
    whole = np.argsort(-explainer.influence(queries), axis=1)[:, :5]
    of_whole = np.array([x.label for x in train])[whole] == [[x.label] for x in found]
    signed = [explainer.explain(text + SIGNATURE) for text in queries[:SIGNED_QUERIES]]
    planted = [item.text.name == "planted" for x in signed if not x.label for item in x.supporting]
    cells = [
        f"{options.classes} | {len(train):,} | {accuracy:.0%}",
        f"{np.mean(np.concatenate(same)):.0%} | {sum(not any(x) for x in same)} of {len(same)}",
        f"{share_of_class(found, is_weak=False)} | {share_of_class(found, is_weak=True)}",
        f"{of_whole.mean():.0%} | {sum(planted)} of {len(planted)}",
    ]
    print(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    plain_errors.run(main)
