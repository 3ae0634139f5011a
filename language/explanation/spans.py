r"""Attribution between spans of texts.

A span is any run of whole words.  Hiding it puts [MASK] in the place of each of its tokens, so that
the text keeps its length.  The effect of a span s on a text x of class y can be measured in two
ways, each positive if the span speaks for the class:

    loss difference     L(x \ s) - L(x), with the cross-entropy L
    logit difference    logit_y(x) - logit_y(x \ s), the span's importance imp(s)

The score of a training span s for a query's span s' multiplies the gradients of their effects, at M
variants theta_m of the final weights.  It is positive if training on s makes s' matter more:

    score(s', s) = (1 / M) sum_m < grad effect(s' | theta_m), grad effect(s | theta_m) >

    formula    query's span        training span
    "loss"     loss difference     loss difference     TracIn++, as in the authors' code
    "mixed"    logit difference    loss difference     our variation
    "logit"    logit difference    logit difference    our variation

References:
    W. Zhang et al., "On Sample Based Explanation Methods for NLP: Efficiency, Faithfulness, and
        Semantic Evaluation", 2021, arXiv:2106.04753; code at github.com/IBM/TracInF.
"""

import functools
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import jax
import numpy as np

from ...core.attribution import Blocks
from ..classification.losses import Importance
from ..networks import Classifier
from ..texts.tokens import TEXTS, Encoded, fold

# English conjunctions and relative pronouns, at which `split_clauses` ends a clause.
BREAKS = frozenset(
    "and or but yet so because although though while whereas however which who that".split()  # noqa: SIM905
)

Formula = Literal["loss", "mixed", "logit"]
# The quantity whose difference a formula uses for the query's span, and for the training span.
FORMULAS: dict[Formula, tuple[str, str]] = {
    "loss": ("loss", "loss"),
    "mixed": ("logit", "loss"),
    "logit": ("logit", "logit"),
}


class Span(NamedTuple):
    """Tokens start ... end - 1 of an encoded text."""

    start: int
    end: int


class Hidden(NamedTuple):
    """S texts, each with and without a span: examples of `losses.Importance`."""

    ids: np.ndarray  # [S, T] the whole texts
    masked: np.ndarray  # [S, T] the same texts with [MASK] in the place of the span
    label: np.ndarray  # [S]

    def examples(self) -> dict[str, np.ndarray]:
        """The three arrays as the dict that the losses take."""
        return self._asdict()


def enumerate_spans(
    text: str, encoded: Encoded, *, longest: int = 4, shortest: int = 1
) -> list[Span]:
    """Lists all spans of `shortest` to `longest` words of a text.

    A punctuation mark counts as a word, but cannot begin or end a span.  No span crosses the [SEP]
    between the two texts of a pair.
    """
    if not 1 <= shortest <= longest:
        raise ValueError(f"`shortest` must be from 1 to `longest`, got {shortest} and {longest}.")
    units = _units(encoded)
    is_word = [_is_word(text, encoded, unit) for unit in units]
    is_separator = [_text_of(text, encoded, unit) == "[SEP]" for unit in units]
    return [
        Span(units[first].start, units[last].end)
        for first in range(len(units))
        for last in range(first + shortest - 1, min(first + longest, len(units)))
        if is_word[first] and is_word[last] and not any(is_separator[first:last])
    ]


def split_clauses(text: str, encoded: Encoded) -> list[Span]:
    """The clauses of a text: what lies between punctuation and conjunctions."""
    clauses: list[Span] = []
    in_clause = False
    for unit in _units(encoded):
        word = _text_of(text, encoded, unit)
        if fold(word) in BREAKS or not _is_word(text, encoded, unit):
            in_clause = False  # conjunctions and punctuation belong to no clause
        elif in_clause:
            clauses[-1] = Span(clauses[-1].start, unit.end)
        else:
            clauses.append(unit)
            in_clause = True
    return clauses


def find_span(encoded: Encoded, start: int, end: int) -> Span:
    """The span of all whole words that the characters start ... end - 1 of a text touch."""
    touched = {
        word
        for word, (first, last) in zip(encoded.words, encoded.offsets, strict=True)
        if first < end and last > start
    }
    tokens = [number for number, word in enumerate(encoded.words) if word in touched]
    if not tokens:
        raise ValueError(
            f"`span` must touch a word of the text, got characters {start} to {end}; what lies "
            "past the longest input is cut."
        )
    return Span(tokens[0], tokens[-1] + 1)


def locate(text: str, encoded: Encoded, span: tuple[int, int] | str) -> Span:
    """The tokens of a span that a user gives by characters (from, to), or by its words."""
    if isinstance(span, str):
        start = text.lower().find(span.lower())
        if start < 0 or not span.strip():
            raise ValueError(f"`span` must stand in the text, got {span!r}.")
        span = (start, start + len(span))
    return find_span(encoded, *span)


def characters(encoded: Encoded, span: Span) -> tuple[int, int]:
    """Where a span stands in the text: its first character, and the one after its last."""
    return encoded.offsets[span.start][0], encoded.offsets[span.end - 1][1]


def hide(ids: np.ndarray, spans: Sequence[Span], label: int, *, mask_id: int) -> Hidden:
    """Pairs the token ids [T] of a text with a copy for each span, in which that is masked."""
    rows = np.repeat(ids[None], len(spans), axis=0)
    masked = rows.copy()
    for row, span in zip(masked, spans, strict=True):
        row[span.start : span.end] = mask_id
    return Hidden(rows, masked, np.full(len(spans), label, np.int32))


def keep(ids: np.ndarray, spans: Sequence[Span], label: int, *, mask_id: int) -> dict:
    """Makes a copy of a padded text [T] for each of S spans, with all other words masked.

    Padding and special tokens, whose ids are below `mask_id`, stay as they are.

    Returns:
        Examples ``{"ids": [S, T], "label": [S]}`` for `losses.Margin`.
    """
    rows = np.repeat(np.where(ids < mask_id, ids, mask_id)[None], len(spans), axis=0)
    for row, span in zip(rows, spans, strict=True):
        row[span.start : span.end] = ids[span.start : span.end]
    return {"ids": rows, "label": np.full(len(spans), label, np.int32)}


def span_importance(
    model: Classifier, params: Any, hidden: Hidden, *, block_size: int = 64
) -> np.ndarray:
    """By how much masking each span lowers the label's logit, [S]: imp(s) of the module."""
    return Blocks(block_size, padding=TEXTS).map(
        functools.partial(_importance, Importance(model)), hidden.examples(), params
    )


def quantities_of(formula: Formula) -> tuple[str, str]:
    """Returns a formula's entry of `FORMULAS`; raises ValueError if it has none."""
    if formula not in FORMULAS:
        raise ValueError(
            f'`formula` must be "loss" (TracIn++), "mixed" or "logit", got {formula!r}.'
        )
    return FORMULAS[formula]


@functools.partial(jax.jit, static_argnums=0)
def _importance(loss: Importance, block: Any, params: Any) -> jax.Array:
    return -jax.vmap(loss, (None, 0))(params, block)


def _units(encoded: Encoded) -> list[Span]:
    """The words and punctuation marks of a text as spans."""
    units: list[Span] = []
    for number, word in enumerate(encoded.words):
        if word < 0:  # [CLS] or the last [SEP]
            continue
        if units and encoded.words[number - 1] == word:
            units[-1] = Span(units[-1].start, number + 1)
        else:
            units.append(Span(number, number + 1))
    return units


def _text_of(text: str, encoded: Encoded, span: Span) -> str:
    start, end = characters(encoded, span)
    return text[start:end]


def _is_word(text: str, encoded: Encoded, unit: Span) -> bool:
    """Whether a unit is a word, which begins with a letter, digit or _, or else punctuation."""
    first = _text_of(text, encoded, unit)[:1]
    return first.isalnum() or first == "_"
