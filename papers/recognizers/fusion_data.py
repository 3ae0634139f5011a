"""The recordings and the outside text of the study of fusion, and word errors by speaker."""

import dataclasses
import math
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ... import speech
from ...core import read_text

MANIFEST, TEXT = "recordings.tsv", "text.txt"  # the files of a data folder
MOST_SENTENCES = 50_000  # of outside text; twice what the full plan has time to read
_PADDED_SHARE = 0.05  # of the training recordings, the longest, are left out to shorten batches


@dataclasses.dataclass(frozen=True)
class Scored:
    """Recordings to score, with their speakers."""

    recordings: Any  # a split of a `speech.Corpus`
    speakers: np.ndarray  # [len(recordings)] numbers from 0
    num_speakers: int

    def select(self, indices: np.ndarray) -> "Scored":
        """Returns some of the recordings; their speakers keep their numbers."""
        recordings = self.recordings.select(indices.tolist())
        return Scored(recordings, self.speakers[indices], self.num_speakers)

    def half(self, run: int) -> "Scored":
        """Returns a random half of the speakers; runs 2k and 2k + 1 together have all of them."""
        draw, side = divmod(run, 2)
        chosen = np.random.default_rng(draw).permutation(self.num_speakers)[side::2]
        return self.select(np.flatnonzero(np.isin(self.speakers, chosen)))

    def sample(self, size: int, run: int) -> "Scored":
        """Returns random recordings; consecutive runs get different ones, as long as they last."""
        order = np.random.default_rng(0).permutation(len(self.speakers))
        return self.select(np.roll(order, -run * size)[:size])

    def count_words(self) -> np.ndarray:
        """Returns each speaker's words, ``[num_speakers]``."""
        words = [len(text.split()) for text in self.recordings.texts]
        return np.bincount(self.speakers, words, self.num_speakers)

    def count_errors(self, hypotheses: Sequence[str]) -> np.ndarray:
        """Returns each speaker's word errors, given a hypothesis for each recording."""
        errors = []
        for reference, hypothesis in zip(self.recordings.texts, hypotheses, strict=True):
            counts = speech.word_error_rate([reference], [hypothesis], num_samples=1)
            errors.append(counts.substitutions + counts.deletions + counts.insertions)
        return np.bincount(self.speakers, errors, self.num_speakers)


@dataclasses.dataclass(frozen=True)
class SpeechAndText:
    """What the three networks learn, and what they are scored on."""

    corpus: speech.Corpus  # its `train` has the recordings that the transducer learns
    outside_text: str  # for the external language model, written like the transcripts
    validation: Scored
    test: Scored

    def describe(self) -> str:
        """Says how much data there is."""
        minutes, words = self.corpus.train.seconds.sum() / 60, self.test.count_words().sum()
        speakers = f"{self.test.num_speakers} speakers"
        if not self.corpus.speakers:
            speakers = f"{self.test.num_speakers} recordings, each counted as a speaker"
        sizes = (
            f"{minutes:.0f} minutes of training speech, {len(self.outside_text.split()):,} words "
            f"of text for the external model, and {words:,.0f} test words of {speakers}"
        )
        return ". ".join(filter(None, [sizes, self.corpus.attribution]))

    def contents(self) -> Iterator[object]:
        """Yields all that results depend on, for `Trials.of`."""
        yield from (self.outside_text, self.validation.speakers, self.test.speakers)
        for split in self.corpus.train, self.validation.recordings, self.test.recordings:
            yield split.texts
            yield from (utterance.waveform for utterance in split)


def load(
    data: str | None, most_minutes: float, most_sentences: int = MOST_SENTENCES
) -> SpeechAndText:
    """Reads a folder with `MANIFEST` and `TEXT`, a manifest, or by default the bundled prompts.

    Args:
        data: the path of the folder or manifest. Without `TEXT`, the transcripts of all training
            recordings are the outside text. The transducer always learns at most half of those.
        most_minutes: of training speech. At most half as much is tested, and a fifth validated.
        most_sentences: of outside text.
    """
    manifest, sentences = data or "prompts", None
    if data is not None and any((Path(data) / name).exists() for name in (MANIFEST, TEXT)):
        for name in MANIFEST, TEXT:
            if not (Path(data) / name).is_file():
                raise ValueError(
                    f"{data} has no {name}; the folder needs a manifest {MANIFEST}, and {TEXT} "
                    "with one sentence per line."
                )
        manifest = Path(data) / MANIFEST
        sentences = read_text(Path(data) / TEXT).splitlines()
    corpus = speech.open_data(manifest)

    validation = _with_speakers(corpus, _thin(corpus.dev, most_minutes / 5))
    test = _with_speakers(corpus, _thin(corpus.test, most_minutes / 2))
    if not corpus.train or min(validation.num_speakers, test.num_speakers) < 2:
        raise ValueError(
            f"{manifest} needs `train` recordings, and two speakers each in `dev` and `test`; mark "
            "them in the columns `split` and `speaker`."
        )
    sentences = corpus.train.texts if sentences is None else sentences
    outside_text = _as_transcript(sentences, most_sentences, corpus)
    if not outside_text:
        raise ValueError(f"{TEXT} in {data} has no word in the transcripts' letters; use English.")

    longest = np.quantile(corpus.train.seconds, 1 - _PADDED_SHARE)
    short = corpus.train.select(np.flatnonzero(corpus.train.seconds <= longest).tolist())
    corpus = dataclasses.replace(corpus, train=_thin(short[::2], most_minutes))
    return SpeechAndText(corpus, outside_text, validation, test)


def _thin(split: Any, most_minutes: float) -> Any:
    """Returns every n-th recording of a split, so that they last about `most_minutes` at most."""
    return split[:: max(math.ceil(split.seconds.sum() / 60 / most_minutes), 1)]


def _with_speakers(corpus: speech.Corpus, split: Any) -> Scored:
    # A recording without a speaker counts as a speaker of its own.
    names = [corpus.speakers.get(x.name) or x.name for x in split]
    distinct, numbers = np.unique(names, return_inverse=True)
    return Scored(split, numbers, len(distinct))


def _as_transcript(sentences: Sequence[str], most: int, corpus: speech.Corpus) -> str:
    """Joins random sentences to one line of lowercase words, in the corpus's characters."""
    chosen = np.random.default_rng(0).permutation(len(sentences))[:most]
    text = " ".join(sentences[index] for index in chosen.tolist())
    words = re.findall(
        r"\w+(?:'\w+)*", text.lower().replace("\N{RIGHT SINGLE QUOTATION MARK}", "'")
    )
    characters = set("".join(corpus.train.texts))
    return " ".join(word for word in words if characters.issuperset(word))
