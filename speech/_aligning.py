"""Forced alignment of a text as it is written, by each family of recognizers."""

import itertools
import math
import statistics
from collections.abc import Iterable, Iterator
from pathlib import Path

import kaldialign
import numpy as np

from . import _written
from .decoding.biasing import fold
from .graphs import pronunciations
from .graphs.hmm import alignment, state_graph, tying
from .runtime.array_layers import log_softmax
from .runtime.packed_hybrid import FRAME_SECONDS, PackedHybrid
from .transcriber._pipeline import Engine, Pipeline
from .transcriber.transcriber import Transcriber
from .transcript import Word

Aligned = tuple[list[Word], list[Word]] | None  # words and phones; None if the text is too long


def by_hybrid(
    model: PackedHybrid, folder: Path, blocks: Iterable[np.ndarray], text: str, lexicon: str | None
) -> Aligned:
    """The Viterbi path, which chooses among readings; confidences are posteriors of its phones."""
    units = _split(text, model.data.language)
    spoken = pronunciations.of_run(
        folder, lexicon, [x for _, said in units for y in said for x in y.split()]
    )
    variants = {
        label: [
            *dict.fromkeys(
                sum(each, ())
                for reading in readings
                for each in itertools.islice(
                    itertools.product(*(spoken[x] for x in reading.split())), 8
                )
            )
        ]
        for label, readings in dict(units).items()
    }
    labels, names = [label for label, _ in units], model.tying.phones
    owners = np.zeros((model.tying.num_pdfs, len(names)), np.float32)
    for number, name in enumerate(names):
        owners[[pdf for tree in model.tying.trees[name] for pdf in tying.leaves(tree)], number] = 1
    posteriors = []

    def note(parts: Iterable[np.ndarray]) -> Iterator[np.ndarray]:
        for part in parts:
            posteriors.append(np.exp(log_softmax(part + model.log_priors)) @ owners)
            yield part

    graph = state_graph.build(labels, variants, model.tying)
    if (path := alignment.follow(note(model.read_parts(blocks)), graph)) is None:
        return None
    phones = np.array([names.index(slot.phone) for slot in graph.phones])[graph.slots[path.states]]
    logs = np.log(np.concatenate(posteriors)[np.arange(len(phones)), phones] + 1e-10)

    def as_word(x: alignment.Segment) -> Word:
        frames = slice(round(x.start / FRAME_SECONDS), round(x.end / FRAME_SECONDS))
        return Word(x.label, x.start, x.end, math.exp(logs[frames].mean()))

    of_phones, of_words = alignment.segments(path, graph, labels, frame_seconds=FRAME_SECONDS)
    return [*map(as_word, of_words)], [*map(as_word, of_phones)]


def by_transducer(transcriber: Transcriber, blocks: Iterable[np.ndarray], text: str) -> Aligned:
    """The Viterbi path of the likeliest readings."""
    units = _split(text, transcriber.manifest.get("language", "en"))
    if (found := transcriber.align(blocks, " ".join(said[0] for _, said in units))) is None:
        return None
    words, rest = [], iter(found)
    for label, said in units:
        own = [*itertools.islice(rest, len(said[0].split()))]
        confidence = statistics.fmean(word.confidence or 0.0 for word in own)
        words.append(Word(label, own[0].start, own[-1].end, confidence))
    return words, []


def by_transcript(engine: Engine, blocks: Iterable[np.ndarray], text: str) -> Aligned:
    """The times of the recognized words that match; the others share the time between those."""
    written = [word for word in text.split() if fold(word).strip()]
    if not written:
        raise ValueError("`text` must hold at least one word.")
    heard = [word for part in Pipeline(engine).read(blocks) for word in part.words]
    if not heard:
        return None
    keys = [
        ["".join(fold(x).split()) or "-" for x in each]
        for each in (written, [x.text for x in heard])
    ]
    words: list[Word] = []
    labels, found = iter(written), iter(heard)
    for is_match, group in itertools.groupby(
        kaldialign.align(keys[0], keys[1], ""), lambda pair: pair[0] == pair[1]
    ):
        pairs = [*group]
        own, times = [next(labels) for x, _ in pairs if x], [next(found) for _, x in pairs if x]
        if is_match:
            words += [time._replace(text=label) for label, time in zip(own, times, strict=True)]
            continue
        last = words[-1].end if words else heard[0].start
        start, end = (times[0].start, times[-1].end) if times else (last, last)
        bounds = np.linspace(start, end, len(own) + 1).tolist()
        words += [Word(label, bounds[x], bounds[x + 1], 0.0) for x, label in enumerate(own)]
    return words, []


def _split(text: str, language: str) -> list[_written.Unit]:
    if not (units := _written.split(text, language)):
        raise ValueError("`text` must hold at least one word.")
    return units
