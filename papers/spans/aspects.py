"""Sentences with several aspects, of which one is asked about; its clause is the text's span."""

import collections
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

import numpy as np

from ...language.explanation import spans
from ...language.texts.data import BAD, GOOD, INDIFFERENT, JOINS, THINGS

CLASSES = ("negative", "neutral", "positive")
LENGTH = 32  # tokens; longer texts are left out
SPLITS = ("train", "test", "val")
_SEPARATOR = " [SEP] "
_GENERATED = 384  # aspects of a split if there is no folder, unless more are needed


class Aspect(NamedTuple):
    """An aspect in its sentence."""

    sentence: str
    start: int  # of the aspect's characters
    end: int
    label: int  # the sentiment towards it


class Example(NamedTuple):
    """A text of the form "aspect [SEP] sentence", with two of its clauses by their characters."""

    text: str
    label: int
    span: tuple[int, int]  # the clause of the aspect
    other_span: tuple[int, int]  # a random other clause of the sentence

    def words(self, span: tuple[int, int]) -> str:
        """Returns the words of a span."""
        return self.text[slice(*span)]


def load_examples(folder: str | None, split: str, minimum: int, tokenizer: Any) -> list[Example]:
    """Reads a split from an XML file of MAMS or SemEval-2014, or generates it; in random order."""
    generator = np.random.default_rng(SPLITS.index(split))
    path = Path(folder or "", f"{split}.xml")
    found = list(_generate(max(_GENERATED, minimum), generator) if folder is None else _read(path))
    shuffled = (found[index] for index in generator.permutation(len(found)))
    examples = [x for aspect in shuffled if (x := _find_clauses(aspect, tokenizer, generator))]
    if len(examples) < minimum:
        raise ValueError(
            f"{path}: has {len(examples)} aspects in sentences of several clauses and at most "
            f"{LENGTH} tokens, and the test needs {minimum}; give more."
        )
    return examples


def partition(examples: list[Example], number: int) -> list[list[Example]]:
    """Divides examples into `number` sets that share no sentence."""
    by_sentence = collections.defaultdict(list)
    for example in examples:
        by_sentence[example.text.partition(_SEPARATOR)[2]].append(example)
    sets: list[list[Example]] = [[] for _ in range(number)]
    for of_sentence in by_sentence.values():
        min(sets, key=len).extend(of_sentence)
    if not all(sets):
        raise ValueError(
            f"the queries must come from at least {number} sentences, got {len(by_sentence)}; "
            "give more."
        )
    return sets


def _find_clauses(aspect: Aspect, tokenizer: Any, generator: np.random.Generator) -> Example | None:
    """Makes the example of an aspect; None if its text is too long or has only one clause."""
    head = aspect.sentence[aspect.start : aspect.end] + _SEPARATOR
    text = head + aspect.sentence
    encoded = tokenizer.encode(text)
    if len(encoded.ids) > LENGTH:
        return None
    own, others = [], []
    for clause in spans.split_clauses(text, encoded):
        start, end = spans.characters(encoded, clause)
        if start < len(head) + aspect.end and end > len(head) + aspect.start:
            own.append((start, end))
        elif start >= len(head):
            others.append((start, end))
    if not own or not others:
        return None
    # An aspect with a conjunction or punctuation in it lies in several clauses.
    span = own[0][0], own[-1][1]
    return Example(text, aspect.label, span, others[generator.integers(len(others))])


def _generate(number: int, generator: np.random.Generator) -> Iterator[Aspect]:
    """Yields sentences with a clause about the aspect and a neutral one, in either order.

    Two clauses of opposite sentiment would be more like MAMS, but a small network does not learn
    from a few hundred texts which of them counts.
    """
    for _ in range(number):
        asked, other = generator.choice(THINGS, 2, replace=False)
        label = int(generator.integers(len(CLASSES)))
        adjective = generator.choice((BAD, INDIFFERENT, GOOD)[label])
        clauses = f"{asked} was {adjective}", f"{other} was {generator.choice(INDIFFERENT)}"
        first, second = generator.permutation(clauses)
        sentence = f"The {first}{generator.choice(JOINS)} the {second}."
        start = sentence.index(f" {asked} ") + 1
        yield Aspect(sentence, start, start + len(asked), label)


def _read(path: Path) -> Iterator[Aspect]:
    try:
        for sentence in ElementTree.parse(path).getroot():
            for term in sentence.iter("aspectTerm"):
                polarity = term.attrib["polarity"]
                if polarity != "conflict":  # SemEval's fourth class, which studies leave out
                    start, end = int(term.attrib["from"]), int(term.attrib["to"])
                    text = sentence.findtext("text") or ""
                    if not 0 <= start < end <= len(text):
                        raise ValueError(f"{text!r} has no characters {start} to {end}")
                    yield Aspect(text, start, end, CLASSES.index(polarity))
    except (ElementTree.ParseError, KeyError, ValueError) as error:
        raise ValueError(
            f"{path}: must hold sentences with a `text`, and `aspectTerm`s with `from`, `to` and a "
            f"`polarity` of {', '.join(CLASSES)}, as MAMS has them; reading it gave: {error}"
        ) from None
