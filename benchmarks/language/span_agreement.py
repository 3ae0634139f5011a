"""Semantic agreement of explanations by spans and by whole texts, for a fine-tuned RoBERTa.

    python benchmarks/language/span_agreement.py trec.tsv

The comparison of arXiv:2106.04753, in our formulation.  Every method names five training texts for
each test text, and those by spans a span in all of them.  All gradients are sketches of the dense
layers.  What the run folder has is not computed again.
"""

import argparse
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
from scipy.special import expit

from gossamer.benchmarks._harness import fine_tuning, plain_errors
from gossamer.benchmarks.analysis import agreement
from gossamer.core.files import whole_file, whole_folder
from gossamer.core.training import host_memory
from gossamer.core.trees import named_leaves
from gossamer.language import Explainer
from gossamer.language.explanation import _index, _sketches, evidence, spans
from gossamer.language.explanation.explainer import mask
from gossamer.language.hub import bert, minilm
from gossamer.language.texts import data

PASSES, PEAK, SPACING, TOP, SIZE = 2, 4e-5, 10, 5, 64
CHECKPOINTS, VARIANTS = ("third", "two-thirds", "final"), ("final", "variant-1", "variant-2")


def train_all(name: str, classes: Sequence[str], train: list[data.Text], folder: Path) -> None:
    steps = PASSES * len(train) // fine_tuning.BATCH
    stops = steps // 3, 2 * steps // 3, steps, steps + SPACING, steps + 2 * SPACING
    names = dict(zip(stops, (*CHECKPOINTS, *VARIANTS[1:]), strict=True))
    trainer = fine_tuning.Trainer(name, classes, train, PASSES, PEAK)
    for step, model in enumerate(trainer.steps(np.ones(len(train)), 2 * SPACING), start=1):
        if step in names:
            with whole_folder.draft(folder / names[step]) as draft:
                bert.write_folder(draft, model)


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


def plain_projections(model: bert.PretrainedClassifier) -> _sketches.LayerPairs:
    """Random projections that do not whiten: products of sketches estimate those of gradients."""
    generator = np.random.default_rng(0)

    def draw(rows: int) -> jax.Array:
        return jax.device_put(generator.standard_normal((rows, SIZE), np.float32) / SIZE**0.5)

    kernels = [(name, x) for name, x in named_leaves(model.params) if name.endswith("/kernel")]
    return {
        name.removesuffix("/kernel"): (draw(len(x) + 1), draw(x.shape[1])) for name, x in kernels
    }


def products(folder: Path, train: list[data.Text], asked: list[Any], labels: list[int]) -> Any:
    """Inner products [Q, N] of the queries' gradients with those of the training losses."""
    model, blocks = bert.load(folder), []
    sides, ids = plain_projections(model), model.tokenizer.encode_ids([text.text for text in train])
    queries, _ = _index.sketch(model, sides, asked, labels)
    for start in range(0, len(train), _index.TEXTS_PER_PART):
        part = slice(start, start + _index.TEXTS_PER_PART)
        sketches, odds = _index.sketch(
            model, sides, ids[part], [text.label for text in train[part]]
        )
        blocks.append(queries @ sketches.T * expit(-odds))
    return np.hstack(blocks).tolist()


def best_spans(
    folder: Path, train: list[data.Text], asked: list[Any], labels: list[int], rows: list[list[int]]
) -> list[list[str]]:
    """In each query's training texts, the span with most of the score at the variants."""
    texts, shares, encoded = [train[row] for of_query in rows for row in of_query], {}, []
    for name in VARIANTS:
        model = bert.load(folder / name)
        sides, encoded = plain_projections(model), [model.tokenizer.encode(x.text) for x in texts]
        queries, _ = _index.sketch(model, sides, asked, labels)
        ids, classes = [x.ids for x in encoded], [x.label for x in texts]
        for place, factors in _sketches.factorize(model, sides, ids, classes):
            part = expit(-factors.log_odds) * factors.token_scores(queries[place // TOP])
            shares[place] = shares.get(place, 0) + part
    marked = []
    for place, (text, tokens) in enumerate(zip(texts, encoded, strict=True)):
        text_spans = spans.enumerate_spans(text.text, tokens)
        values = np.array([shares[place][x.start : x.end].sum() for x in text_spans])
        span = text_spans[evidence.find_decisive(tokens, text_spans, values)]
        marked.append(text.text[slice(*spans.characters(tokens, span))])
    return [marked[start : start + TOP] for start in range(0, len(marked), TOP)]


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

    if not (folder / VARIANTS[-1]).exists():
        train_all(options.encoder, corpus.classes, train, folder)
    explainer = Explainer(folder / "final", train, folder=folder)
    ours = kept("index", lambda: by_index(explainer, texts))
    labels, encoded = ours["labels"], [explainer.model.tokenizer.encode(x) for x in texts]
    asked = [spans.find_span(x, *span) for x, span in zip(encoded, ours["asked"], strict=True)]
    alone = [
        mask(explainer.model, x, spans.Span(0, span.start), spans.Span(span.end, len(x.ids)))
        for x, span in zip(encoded, asked, strict=True)
    ]
    both = [*(x.ids for x in encoded), *alone], 2 * labels
    scores = {
        name: np.array(kept(name, lambda name=name: products(folder / name, train, *both)))
        for name in {*CHECKPOINTS, *VARIANTS}
    }
    weights = 4, 3, 1  # about the sums of the learning rates since the checkpoint before
    tracin = sum(weight * scores[name] for weight, name in zip(weights, CHECKPOINTS, strict=True))
    whole, of_spans = np.split(np.sum([scores[name] for name in VARIANTS], 0), 2)
    marked = kept("spans", lambda: best_spans(folder, train, alone, labels, best(of_spans)))
    is_same = np.equal.outer(labels, [x.label for x in train])
    methods = {
        "chance, in the class": (best(generator.random(is_same.shape) * is_same), None),
        "BM25, in the class": (
            best(agreement.bm25_scores(texts, [x.text for x in train]) * is_same),
            None,
        ),
        "TracIn": (best(np.asarray(tracin)[: len(texts)]), None),
        "TracInF": (best(whole), None),
        "influence function": (ours["influence function"], None),
        "influence, relative": (ours["influence, relative"], None),
        "TracIn++, spans": (best(of_spans), marked),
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
