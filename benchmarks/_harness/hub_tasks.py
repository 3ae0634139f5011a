"""The tasks of encoders and classifiers: samples that calibrate, test inputs, and their measure.

Each reads a folder with the clones that docs/experiments/inputs.md lists.
"""

import csv
import itertools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import scipy.stats

from ...standalone.model import StandaloneModel

_CALIBRATING_PHOTOGRAPHS = 10  # Every tenth calibrates, and the others test.


class Task(NamedTuple):
    """What a model is calibrated and judged on."""

    measure: str
    samples: Sequence[Any]  # lines of a file of texts, or paths of images
    inputs: Sequence[Any]
    score: Callable[[StandaloneModel], float]  # from 0 to 1


def similarity(folder: Path, language: str = "en") -> Task:
    """Spearman's correlation of cosines with people's ratings, on the test pairs of STS-B."""
    train, test = (
        _read_rows(folder / f"stsb-multi-mt/data/stsb-{language}-{split}.csv")
        for split in ("train", "test")
    )
    texts = [text for row in test for text in row[:2]]

    def score(model: StandaloneModel) -> float:
        embeddings = model(texts)
        embeddings /= np.linalg.norm(embeddings, axis=-1, keepdims=True)
        cosines = np.sum(embeddings[::2] * embeddings[1::2], axis=-1)
        ranks = scipy.stats.rankdata([cosines, [float(row[2]) for row in test]], axis=1)
        return float(np.corrcoef(ranks)[0, 1])

    return Task(f"STS-B ({language}), Spearman", [row[0] for row in train], texts, score)


def reranking(folder: Path) -> Task:
    """The mean reciprocal rank on TREC QA's test questions that have right and wrong answers."""
    train, test = (
        _read_rows(folder / f"dataset-sts/data/anssel/wang/{split}.csv")[1:]
        for split in ("train", "test")
    )
    pairs = [(question, answer) for question, _, answer in test]
    questions, is_right = np.array([x[0] for x in test]), np.array([x[1] == "1" for x in test])

    def score(model: StandaloneModel) -> float:
        order = np.argsort(-model(pairs))
        rankings = (is_right[order][questions[order] == x] for x in np.unique(questions))
        return float(np.mean([1 / (x.argmax() + 1) for x in rankings if x.any() and not x.all()]))

    return Task("TREC QA, MRR", [f"{row[0]}\t{row[2]}" for row in train], pairs, score)


def sentiment(folder: Path) -> Task:
    """The accuracy on the development sentences of SST-2, whose test labels GLUE withholds."""
    rows = _read_rows(folder / "sst2.tsv", delimiter="\t", quoting=csv.QUOTE_NONE)
    texts, labels = zip(*(row[:2] for row in rows if row[2] == "dev"), strict=True)

    def score(model: StandaloneModel) -> float:
        return float(np.mean(np.char.lower(model.classify(texts)) == np.array(labels)))

    return Task("SST-2, accuracy", [row[0] for row in rows if row[2] == "train"], texts, score)


def entities(folder: Path) -> Task:
    """The F1 of whole entities on every third test sentence of CoNLL-2003."""
    train, test = (_read_conll(folder / f"tagger/dataset/eng.{x}") for x in ("train", "testb"))
    test = test[::3]
    texts = [" ".join(words) for words, _ in test]

    def score(model: StandaloneModel) -> float:
        found, right = set(), set()
        for number, ((words, tags), pieces) in enumerate(
            zip(test, model.classify(texts), strict=True)
        ):
            # The tokenizer also cuts words at their punctuation; a word has its first piece's tag.
            starts = np.cumsum([0, *(len(piece) for piece, _ in pieces)])
            firsts = np.searchsorted(starts, np.cumsum([0, *map(len, words[:-1])]))
            found |= {(number, *x) for x in _find_entities([pieces[i][1] for i in firsts])}
            right |= {(number, *x) for x in _find_entities(tags)}
        return 2 * len(found & right) / (len(found) + len(right))

    return Task("CoNLL-2003, F1", [" ".join(words) for words, _ in train], texts, score)


def photographs(folder: Path) -> Task:
    """The accuracy on one photograph for each of 900 classes of ImageNet."""
    paths = sorted((folder / "imagenet-sample-images").glob("n*.JPEG"))  # as the classes are
    if not paths:
        raise ValueError(f"{folder}: lacks imagenet-sample-images; see experiments/inputs.md.")
    classes = [i for i in range(len(paths)) if i % _CALIBRATING_PHOTOGRAPHS]
    tested = [paths[i] for i in classes]

    def score(model: StandaloneModel) -> float:
        return float(np.mean(model(tested).argmax(-1) == classes))

    return Task("ImageNet, accuracy", paths[::_CALIBRATING_PHOTOGRAPHS], tested, score)


def _read_rows(path: Path, **dialect: Any) -> list[list[str]]:
    return list(csv.reader(_read_text(path).splitlines(), **dialect))


def _read_conll(path: Path) -> list[tuple[list[str], list[str]]]:
    """The words and the tags of each sentence."""
    sentences = ([line.split() for line in x.splitlines()] for x in _read_text(path).split("\n\n"))
    return [
        ([row[0] for row in rows], [row[-1] for row in rows])
        for rows in sentences
        if rows and rows[0][0] != "-DOCSTART-"
    ]


def _read_text(path: Path) -> str:
    if not path.exists():
        raise ValueError(f"{path}: there is no such file; see experiments/inputs.md.")
    return path.read_text(encoding="utf-8")


def _find_entities(tags: Sequence[str]) -> list[tuple[int, int, str]]:
    """The start, the end and the kind of each; one starts at a B, or where the kind changes."""
    kinds = [tag[2:] for tag in tags]
    starts = [i for i, tag in enumerate(tags) if not i or tag[0] == "B" or kinds[i] != kinds[i - 1]]
    spans = itertools.pairwise([*starts, len(tags)])
    return [(start, end, kinds[start]) for start, end in spans if kinds[start]]
