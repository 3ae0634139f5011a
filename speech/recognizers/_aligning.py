"""Forced alignment of a text as it is written, by each family of recognizers."""

import itertools
import math
import statistics
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np

from ...core.guards import extras
from .. import _written
from ..decoding.biasing import fold
from ..graphs import pronunciations
from ..graphs.hmm import alignment, state_graph, tying
from ..graphs.lexicon import Lexicon
from ..pipeline.engine import Aligned, Engine
from ..pipeline.pipeline import Pipeline
from ..runtime.numpy_layers import log_softmax
from ..runtime.packed_hybrid import FRAME_SECONDS, PackedHybrid
from ..runtime.transcriber.transcriber import Transcriber
from ..text import remove_marks
from ..transcript import Word

with extras.needed("speech"):
    import kaldialign

_MAX_VARIANTS = 8  # pronunciations of one reading; they multiply with each word of a long number


def by_hybrid(
    model: PackedHybrid, folder: Path, blocks: Iterable[np.ndarray], text: str, lexicon: str | None
) -> Aligned:
    """Aligns words and phones by the Viterbi path, which also chooses how numbers were read.

    Returns the words and the phones with their times in seconds, or None if no path through the
    text fits the recording.

    A confidence is the geometric mean, over the frames, of the posterior of the aligned phone.
    """
    # Each written word comes with the ways to read it aloud; a number may have several.
    units = _split(text, model.data.text_language)
    labels = [label for label, _ in units]
    spoken_words = " ".join(reading for _, readings in units for reading in readings).split()
    known = pronunciations.of_run(folder, lexicon, spoken_words)
    variants = {label: _pronounce(readings, known) for label, readings in dict(units).items()}
    graph = state_graph.build(labels, variants, model.tying)

    phone_names = model.tying.phones
    # Multiplying by this 0/1 matrix sums the posteriors of a phone's tied states (pdfs).
    pdf_to_phone = np.zeros((model.tying.num_pdfs, len(phone_names)), np.float32)
    for phone, name in enumerate(phone_names):
        for tree in model.tying.trees[name]:
            pdf_to_phone[list(tying.leaves(tree)), phone] = 1
    posteriors = []  # [frames, phones] of each part of the recording

    def log_likelihoods() -> Iterator[np.ndarray]:
        for part in model.read_parts(blocks):
            # The model gives log posteriors minus log priors; adding the priors undoes that.
            posteriors.append(np.exp(log_softmax(part + model.log_priors)) @ pdf_to_phone)
            yield part

    path = alignment.follow(log_likelihoods(), graph)
    if path is None:
        return None
    slot_phones = np.array([phone_names.index(slot.phone) for slot in graph.phones])
    phones = slot_phones[graph.slots[path.states]]  # [frames]
    log_posteriors = np.log(np.concatenate(posteriors)[np.arange(len(phones)), phones] + 1e-10)

    def with_confidence(segment: alignment.Segment) -> Word:
        frames = slice(round(segment.start / FRAME_SECONDS), round(segment.end / FRAME_SECONDS))
        confidence = math.exp(log_posteriors[frames].mean())
        return Word(segment.label, segment.start, segment.end, confidence)

    phone_spans, word_spans = alignment.segments(path, graph, labels, frame_seconds=FRAME_SECONDS)
    return list(map(with_confidence, word_spans)), list(map(with_confidence, phone_spans))


def by_transducer(
    transcriber: Transcriber, blocks: Iterable[np.ndarray], text: str, lexicon: str | None
) -> Aligned:
    """Aligns words by the Viterbi path of a transducer.

    A numeral is spelled as in training, or else, if the model has no digits, by its likeliest
    reading.

    Returns the written words with their times in seconds and an empty list of phones, or None if
    the text does not fit the recording.
    """
    _refuse_lexicon(lexicon)
    language = transcriber.manifest.get("language", "en")
    units = _split(text, language)
    spellings = []
    for label, readings in units:
        target = _written.make_target(label, language)
        spellings.append(readings[0] if transcriber.vocabulary.unknown(target) else target)
    spoken_words = transcriber.align(blocks, " ".join(spellings))
    if spoken_words is None:
        return None
    # A written word may be several spoken ones, as "25" is; it spans all of them.
    words, remaining = [], iter(spoken_words)
    for (label, _), spelling in zip(units, spellings, strict=True):
        parts = [next(remaining) for _ in spelling.split()]
        confidence = statistics.fmean(part.confidence or 0.0 for part in parts)
        words.append(Word(label, parts[0].start, parts[-1].end, confidence))
    return words, []


def by_transcript(
    engine: Engine, blocks: Iterable[np.ndarray], text: str, lexicon: str | None
) -> Aligned:
    """Aligns words by transcribing the audio, and matching both texts by their edit distance.

    A word that was recognized gets its time. A run of other words shares the time of what was
    recognized in their place, with the confidence 0.
    """
    _refuse_lexicon(lexicon)
    written = [word for word in remove_marks(text).split() if fold(word).strip()]
    if not written:
        raise ValueError("`text` must hold at least one word.")
    recognized = [word for result in Pipeline(engine).read(blocks) for word in result.words]
    if not recognized:
        return None

    def key(word: str) -> str:
        return "".join(fold(word).split()) or "-"  # never empty, which marks a gap

    # Columns of a written and a recognized word, either of which may be a gap.
    pairs = kaldialign.align([*map(key, written)], [key(word.text) for word in recognized], "")
    words: list[Word] = []
    next_written, next_recognized = iter(written), iter(recognized)
    for is_match, group in itertools.groupby(pairs, lambda pair: pair[0] == pair[1]):
        run = list(group)
        labels = [next(next_written) for written_key, _ in run if written_key]
        timed = [next(next_recognized) for _, recognized_key in run if recognized_key]
        if is_match:
            words += [word._replace(text=label) for label, word in zip(labels, timed, strict=True)]
            continue
        if timed:
            start, end = timed[0].start, timed[-1].end
        else:
            # Nothing was heard in their place, so these words take no time.
            start = end = words[-1].end if words else recognized[0].start
        bounds = np.linspace(start, end, len(labels) + 1).tolist()
        words += [Word(label, bounds[n], bounds[n + 1], 0.0) for n, label in enumerate(labels)]
    return words, []


def _pronounce(readings: list[str], lexicon: Lexicon) -> list[tuple[str, ...]]:
    """Returns the distinct phone sequences of some readings, each of one or more words."""
    variants = []
    for reading in readings:
        combinations = itertools.product(*(lexicon[word] for word in reading.split()))
        variants += [sum(words, ()) for words in itertools.islice(combinations, _MAX_VARIANTS)]
    return list(dict.fromkeys(variants))


def _split(text: str, language: str) -> list[_written.Unit]:
    if not (units := _written.split(remove_marks(text), language)):
        raise ValueError("`text` must hold at least one word.")
    return units


def _refuse_lexicon(lexicon: str | None) -> None:
    if lexicon is not None:
        raise ValueError("only hybrids align phones; leave out `lexicon`.")
