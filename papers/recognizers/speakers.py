"""Splits of a corpus by speaker: train on one half of the speakers, and test on the other.

A fifth of the speakers is set aside for validation. Pilots score only those, and no test does.
The others are halved at random. Splits 2k and 2k + 1 swap the halves of one such draw, so together
they test every speaker once. `speaker_intervals` allows for the overlap between splits.
"""

import dataclasses
from collections.abc import Iterator, Sequence

import numpy as np

from ... import speech
from . import generated_speech

VALIDATION_SHARE = 5  # one speaker in five
LONGEST_SECONDS = 7.0  # the lattice of a longer recording would take most of a step's time
MIN_SPEAKERS = 6  # two each for validation, training and testing


@dataclasses.dataclass(frozen=True)
class Split:
    """Recordings to train on, and recordings of other speakers to score."""

    corpus: speech.Corpus  # with `train` and `test`; in a pilot, `test` has the validation speakers
    speakers: np.ndarray  # [len(corpus.test)] the number of each scored recording's speaker
    num_speakers: int  # that any split may score; their numbers count from 0
    train_indices: np.ndarray  # of `corpus.train` among all recordings
    test_indices: np.ndarray  # likewise of `corpus.test`

    def sum_by_speaker(self, values: Sequence[float] | np.ndarray) -> np.ndarray:
        """Sums a value of each scored recording to ``[num_speakers]``; 0 for unscored speakers."""
        return np.bincount(self.speakers, values, self.num_speakers)

    def count_words(self) -> np.ndarray:
        """Returns the scored words of each speaker, ``[num_speakers]``."""
        return self.sum_by_speaker([len(text.split()) for text in self.corpus.test.texts])

    def count_errors(self, hypotheses: Sequence[str]) -> np.ndarray:
        """Returns each speaker's word errors, given a hypothesis for each of `corpus.test`."""
        errors = []
        for reference, hypothesis in zip(self.corpus.test.texts, hypotheses, strict=True):
            counts = speech.word_error_rate([reference], [hypothesis], num_samples=1)
            errors.append(counts.substitutions + counts.deletions + counts.insertions)
        return self.sum_by_speaker(errors)


@dataclasses.dataclass(frozen=True)
class Speakers:
    """Short recordings with their speakers."""

    name: str  # of the data, with their credit
    corpus: speech.Corpus  # all recordings are in `train`
    numbers: np.ndarray  # [len(corpus.train)] of the speakers, from 0; validation speakers last

    @property
    def num_tested(self) -> int:
        """The number of speakers outside the validation set."""
        count = int(self.numbers.max()) + 1
        return count - -(-count // VALIDATION_SHARE)

    def split(self, number: int, *, is_pilot: bool = False) -> Split:
        """Returns a split; a pilot trains on the same half, but scores the validation speakers."""
        draw, side = divmod(number, 2)
        half = np.random.default_rng(draw).permutation(self.num_tested)[side::2]
        is_trained = np.isin(self.numbers, half)
        is_validation = self.numbers >= self.num_tested
        is_scored = is_validation if is_pilot else ~is_trained & ~is_validation

        train, test = np.flatnonzero(is_trained), np.flatnonzero(is_scored)
        select = self.corpus.train.select
        corpus = dataclasses.replace(
            self.corpus, train=select(train.tolist()), test=select(test.tolist())
        )
        if is_pilot:
            speakers = self.numbers[test] - self.num_tested
            return Split(corpus, speakers, int(speakers.max()) + 1, train, test)
        return Split(corpus, self.numbers[test], self.num_tested, train, test)

    def contents(self) -> Iterator[object]:
        """Yields all that results depend on, for `Trials.of`."""
        yield from (self.numbers, self.corpus.train.texts)
        yield from (utterance.waveform for utterance in self.corpus.train)


def load(manifest: str | None, num_generated: int) -> Speakers:
    """Reads a manifest's short recordings, whatever their splits; or generates some speakers."""
    if manifest is None:
        corpus = generated_speech.generate(num_generated)
        name = f"{len(corpus.train)} generated recordings of letters and digits in noise"
        numbers = np.repeat(np.arange(num_generated), generated_speech.PER_SPEAKER)
        return Speakers(f"{name}. {corpus.attribution}", corpus, numbers)

    corpus = speech.open_data(manifest, sample_rate=generated_speech.RATE, language="en").as_test()
    is_short = corpus.test.seconds <= LONGEST_SECONDS
    short = corpus.test.select(np.flatnonzero(is_short).tolist())
    # A recording without a speaker counts as a speaker of its own.
    names = [corpus.speakers.get(x.name) or x.name for x in short]
    distinct, numbers = np.unique(names, return_inverse=True)
    if len(distinct) < MIN_SPEAKERS:
        raise ValueError(
            f"`--data` must have {MIN_SPEAKERS} speakers with recordings of at most "
            f"{LONGEST_SECONDS:g} s, got {len(distinct)}; give more speakers, or cut "
            "the recordings by the columns `start` and `end`."
        )
    # Sorted names often sort by sex or corpus.
    numbers = np.random.default_rng(0).permutation(len(distinct))[numbers]

    name = f"{corpus.name}: {len(short):,} recordings of {len(distinct)} speakers"
    if num_long := int((~is_short).sum()):
        name += f"; {num_long:,} that last over {LONGEST_SECONDS:g} s are left out"
    return Speakers(name, dataclasses.replace(corpus, train=short, test=short[:0]), numbers)
