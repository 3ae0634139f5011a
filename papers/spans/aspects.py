"""Sentences with several aspects, of which one is asked about; its clause is the text's span."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

import numpy as np

from ...language.explanation import spans
from ...language.explanation.spans import Hidden
from ...language.texts.data import BAD, GOOD, INDIFFERENT, JOINS, THINGS

CLASSES = ("negative", "neutral", "positive")
LENGTH = 32  # tokens; longer texts are left out


class Aspect(NamedTuple):
    """An aspect in its sentence."""

    sentence: str
    start: int  # of the aspect's characters
    end: int
    label: int  # the sentiment towards it


class Texts(NamedTuple):
    """N texts of the form "aspect [SEP] sentence"."""

    hidden: Hidden  # [N, LENGTH], whole and without the span
    spans: list[str]  # [N] the words of each span


def load(folder: str | None, split: str, number: int, tokenizer: Any) -> Texts:
    """Loads some texts of a split, from an XML file of MAMS or SemEval-2014, or generates them."""
    generator = np.random.default_rng(1 if split == "test" else 0)
    path = Path(folder or "", f"{split}.xml")
    found = list(_generate(number, generator) if folder is None else _read(path))
    rows = []
    for index in generator.permutation(len(found)):
        if len(rows) < number and (row := _encode(found[index], tokenizer)):
            rows.append(row)
    if len(rows) < number:
        raise ValueError(
            f"{path}: has {len(rows)} aspects in sentences of at most {LENGTH} tokens, and the "
            f"test needs {number}; give more."
        )
    hidden, words = zip(*rows, strict=True)
    # Each text is a `Hidden` of one row; join them field by field.
    return Texts(Hidden._make(map(np.concatenate, zip(*hidden, strict=True))), list(words))


def _encode(aspect: Aspect, tokenizer: Any) -> tuple[Hidden, str] | None:
    """Returns a text with its span hidden, and the span's words; None if too long or spanless."""
    head = f"{aspect.sentence[aspect.start : aspect.end]} [SEP] "
    text = head + aspect.sentence
    encoded = tokenizer.encode(text)
    if len(encoded.ids) > LENGTH:
        return None
    named = spans.find_span(encoded, len(head) + aspect.start, len(head) + aspect.end)
    clauses = spans.split_clauses(text, encoded)
    # An aspect with a conjunction or punctuation in it lies in several clauses.
    touched = [x for x in clauses if x.start < named.end and x.end > named.start]
    if not touched:
        return None
    span = spans.Span(touched[0].start, touched[-1].end)
    ids = np.pad(encoded.ids, (0, LENGTH - len(encoded.ids)))
    hidden = spans.hide(ids, [span], aspect.label, mask_id=tokenizer.mask_id)
    return hidden, text[slice(*spans.characters(encoded, span))]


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
