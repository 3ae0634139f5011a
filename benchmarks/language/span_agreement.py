"""Semantic agreement of `gossamer explain` by spans and by whole texts, for a fine-tuned RoBERTa.

    python benchmarks/language/span_agreement.py trec.tsv

Every method names five training texts for each test text, and `gossamer explain` a span in each.
What the run folder has is not computed again. `gossamer paper 2106.04753` has other scores.
"""

import argparse
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from scipy.special import expit

from gossamer.benchmarks._harness import fine_tuning, plain_errors
from gossamer.benchmarks.analysis import agreement
from gossamer.core.files import whole_file, whole_folder
from gossamer.core.training import host_memory
from gossamer.language import Explainer
from gossamer.language.explanation import evidence
from gossamer.language.hub import bert, minilm
from gossamer.language.texts import data

PASSES, PEAK, TOP = 2, 4e-5, 5


def by_index(explainer: Explainer, texts: list[str]) -> dict[str, Any]:
    """Influence functions: of whole texts, and the spans of `gossamer explain`."""
    explanations = [explainer.explain(text, top=TOP) for text in texts]
    rows = {text.name: row for row, text in enumerate(explainer.train)}
    scores, index = explainer.influence(texts), explainer.index
    return {
        "labels": [result.label for result in explanations],
        "asked": [result.span[:2] for result in explanations],
        "influence function": best(scores),
        "influence, relative": best(
            scores / evidence.raise_norms(expit(-index.log_odds) * index.norms)
        ),
        "rows": [[rows[item.text.name] for item in result.supporting] for result in explanations],
        "spans": [
            [item.text.text[slice(*item.span[:2])] for item in result.supporting]
            for result in explanations
        ],
    }


def best(scores: np.ndarray) -> list[list[int]]:
    return np.argsort(-scores, axis=1, kind="stable")[:, :TOP].tolist()


def agree(queries: Sequence[str], answers: Sequence[Sequence[str]]) -> str:
    """The mean cosine of queries and their answers, with its standard error."""
    texts = sorted({*queries, *(x for of_query in answers for x in of_query)})
    vectors = dict(zip(texts, minilm.embed(minilm.load_minilm(), texts), strict=True))
    pairs = zip(queries, answers, strict=True)
    cosines = [
        np.mean([vectors[query] @ vectors[x] for x in of_query]) for query, of_query in pairs
    ]
    return f"{np.mean(cosines):.2f} ± {np.std(cosines) / len(cosines) ** 0.5:.2f}"


def main() -> None:
    parser = argparse.ArgumentParser(description="Semantic agreement of spans and whole texts.")
    parser.add_argument("table")
    parser.add_argument("--encoder", default="FacebookAI/roberta-base")
    parser.add_argument("--texts", type=int, default=2000, help="to train on")
    parser.add_argument("--queries", type=int, default=40)
    parser.add_argument("--run", type=Path, default=Path("runs/span-agreement"))
    options = parser.parse_args()
    host_memory.keep_freed_memory(1 / 8)
    corpus, generator = data.load_corpus(options.table), np.random.default_rng(0)
    train, test = (
        [split[i] for i in generator.permutation(len(split))]
        for split in (corpus.train, corpus.test)
    )
    train, texts = train[: options.texts], [x.text for x in test[: options.queries]]
    folder = options.run / f"{Path(options.encoder).name}-{data.digest(train):.12}"

    def kept(name: str, compute: Callable[[], Any]) -> Any:
        if not (path := folder / f"{name}-{len(texts)}.json").exists():
            whole_file.write_text(path, json.dumps(compute()))
        return json.loads(path.read_text())

    if not (folder / "final").exists():
        trainer = fine_tuning.Trainer(options.encoder, corpus.classes, train, PASSES, PEAK)
        model = trainer.train(np.ones(len(train)))
        with whole_folder.draft(folder / "final") as draft:
            bert.write_folder(draft, model)
    explainer = Explainer(folder / "final", train, folder=folder)
    ours = kept("index", lambda: by_index(explainer, texts))
    labels = ours["labels"]
    is_same = np.equal.outer(labels, [x.label for x in train])
    methods = {
        "chance, in the class": (best(generator.random(is_same.shape) * is_same), None),
        "BM25, in the class": (
            best(agreement.bm25_scores(texts, [x.text for x in train]) * is_same),
            None,
        ),
        "influence function": (ours["influence function"], None),
        "influence, relative": (ours["influence, relative"], None),
        "influence, relative, spans": (ours["rows"], ours["spans"]),
    }
    right = bert.logits(explainer.model, [x.text for x in test]).argmax(1) == [
        x.label for x in test
    ]
    print(f"test accuracy {right.mean():.1%}\n\n| | Texts | Spans | Spans of other queries |")
    asked = [text[slice(*span)] for text, span in zip(texts, ours["asked"], strict=True)]
    for name, (rows, span_texts) in methods.items():
        cells = [agree(texts, [[train[row].text for row in of_query] for of_query in rows]), "", ""]
        if span_texts:
            mates = [
                [j for j, y in enumerate(labels) if y == x and j != i] or [i]
                for i, x in enumerate(labels)
            ]
            others = [[x for j in of_query for x in span_texts[j]] for of_query in mates]
            cells[1:] = agree(asked, span_texts), agree(asked, others)
        print(f"| {name} | {' | '.join(cells)} |")


if __name__ == "__main__":
    plain_errors.run(main)
