"""Short recordings of many speakers, as features in memory, and their folds of speakers.

Without a manifest the recordings are generated: the bundled voice spells words and says numbers,
as the speakers of AN4 do. Each generated speaker has a speed, and a noise of its own color.
"""

import dataclasses
import functools
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
import scipy.signal

from ...core.guards import extras
from ...speech import audio
from ...speech.config.run import DataConfig
from ...speech.corpora import corpus, manifest_file
from ...speech.corpora.corpus import Utterance, Utterances
from ...speech.decoding.hybrid import read_features
from ...speech.text import Vocabulary

with extras.needed("speech"):
    import soxr

RATE = 8000  # Hz
FEATURES = 80  # of a frame of 20 ms: 40 log-mel energies and their deltas
FRAME_SECONDS = 0.02
LONGEST_SECONDS = 7.0  # the lattice of a longer recording would take most of a step's time
DIGITS = ("zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine")

_PER_SPEAKER = 12  # generated recordings, about as many as a speaker of AN4 has
_SPEEDS = (1.0, 1.5)  # the prompts are spoken slowly
_DECIBELS = (5.0, 20.0)  # of speech over noise: a transducer then gets a quarter of the words wrong
_DEVELOPMENT_SHARE = 8  # one speaker in eight is set aside


@dataclasses.dataclass(frozen=True)
class Recordings:
    """N recordings; all lists have an entry for each."""

    name: str  # of the data, with their credit
    utterances: Utterances
    speakers: np.ndarray  # [N] numbers from 0, in a random order
    more_texts: tuple[str, ...] = ()  # of the same kind, without sound, for a language model

    @functools.cached_property
    def features(self) -> list[np.ndarray]:
        """``[frames, FEATURES]`` of each recording."""
        features = read_features(DataConfig(), [x.waveform for x in self.utterances])
        # A frame stacks two of 10 ms, each with deltas and second deltas. Keep the first one's
        # energies and deltas.
        return [np.ascontiguousarray(x[:, :FEATURES]) for x in features]

    @functools.cached_property
    def vocabulary(self) -> Vocabulary:
        """The characters of all texts."""
        return Vocabulary.of([*self.texts, *self.more_texts])

    @property
    def texts(self) -> tuple[str, ...]:
        """The transcript of each recording."""
        return self.utterances.texts

    def contents(self) -> Iterator[object]:
        """Yields all that results depend on, for `Trials.of`."""
        yield from (self.speakers, self.texts, self.more_texts)
        yield from (utterance.waveform for utterance in self.utterances)


class Fold(NamedTuple):
    """The numbers of the recordings in three sets, of which no two share a speaker."""

    train: np.ndarray
    dev: np.ndarray  # the same in all folds
    test: np.ndarray  # every speaker outside `dev` is tested in one fold


def input_shapes(frames: int = 8) -> tuple[jax.ShapeDtypeStruct, jax.ShapeDtypeStruct]:
    """Returns the shapes of one recording's features and paddings, to initialize a network."""
    features = jax.ShapeDtypeStruct((1, frames, FEATURES), np.float32)
    return features, jax.ShapeDtypeStruct((1, frames), np.float32)


def split(recordings: Recordings, num_folds: int) -> list[Fold]:
    """Sets development speakers aside, and deals the others into folds."""
    speakers = recordings.speakers
    num_speakers = speakers.max() + 1
    num_dev = -(-num_speakers // _DEVELOPMENT_SHARE)
    if num_speakers - num_dev < num_folds:
        raise ValueError(
            f"`--data` must have {num_folds} speakers to test and an eighth more for choices, got "
            f"{num_speakers} in all; give more, or leave out the column `speaker`."
        )
    is_dev = speakers < num_dev
    folds = []
    for fold in range(num_folds):
        is_test = ~is_dev & (speakers % num_folds == fold)
        is_train = ~is_dev & ~is_test
        folds.append(Fold(*map(np.flatnonzero, (is_train, is_dev, is_test))))
    return folds


def load(manifest: str | None, num_speakers: int) -> Recordings:
    """Reads the short recordings of a manifest, whatever their splits, or generates speakers."""
    return generate(num_speakers) if manifest is None else _read(Path(manifest))


def generate(num_speakers: int, decibels: tuple[float, float] = _DECIBELS) -> Recordings:
    """Generates spelled words and numbers from the bundled recordings of letters and digits.

    A speaker's ratio of speech to noise is drawn from the range `decibels`.
    """
    generator = np.random.default_rng(0)
    prompts = corpus.prompt_rows()
    words = {word for row in prompts for word in row.text.split() if word.isalpha()}
    spellable = sorted(word for word in words if 4 <= len(word) <= 6)
    files = {letter: f"letters/{letter}" for letter in set("".join(spellable))}
    files |= {word: f"digits/{digit}" for digit, word in enumerate(DIGITS)}
    sounds = {
        word: _trim(audio.read(corpus.PROMPTS / f"{name}.flac", RATE))
        for word, name in files.items()
    }

    def draw_text() -> str:
        if generator.random() < 1 / 4:
            return " ".join(generator.choice(DIGITS, generator.integers(3, 6)))
        return " ".join(generator.choice(spellable))

    utterances = []
    for _ in range(num_speakers):
        speed, ratio = generator.uniform(*_SPEEDS), generator.uniform(*decibels)
        pole = generator.uniform(0.0, 0.9)  # from white noise to a rumble
        for _ in range(_PER_SPEAKER):
            text = draw_text()
            speech = np.concatenate([sounds[word] for word in text.split()])
            # Resampling changes tempo and pitch together. Each end gets 0.1 s without speech.
            speech = np.pad(soxr.resample(speech, speed * RATE, RATE), RATE // 10)
            white = generator.standard_normal(len(speech))
            noise = np.asarray(scipy.signal.lfilter([1.0], [1.0, -pole], white))
            noise *= speech.std() / noise.std() * 10 ** (-ratio / 20)  # `ratio` dB below the speech
            waveform = (0.3 * (speech + noise)).astype(np.float32)  # which stays within [-1, 1]
            utterances.append(Utterance(str(len(utterances)), text, waveform, RATE))
    return Recordings(
        f"{len(utterances)} generated recordings of letters and digits in noise. "
        + corpus.ATTRIBUTION,
        Utterances.of(utterances),
        np.repeat(np.arange(num_speakers), _PER_SPEAKER),
        tuple(draw_text() for _ in range(10 * len(utterances))),
    )


def _read(manifest: Path) -> Recordings:
    speaker_of: dict[str, str] = {}
    rows = manifest_file.read(manifest, language="en", split_seed=0, speakers=speaker_of)
    utterances = []
    for row in rows:
        waveform = audio.read(row.path, RATE, start=row.start, end=row.end, channel=row.channel)
        if len(waveform) <= LONGEST_SECONDS * RATE:
            utterances.append(Utterance(row.name, row.text, waveform, RATE))
    if not utterances:
        raise ValueError(
            f"{manifest}: has no recording of at most {LONGEST_SECONDS:g} s; cut them by the "
            "columns `start` and `end`."
        )
    # A recording without a speaker counts as a speaker of its own.
    speakers = _number([speaker_of.get(x.name) or x.name for x in utterances])
    name = f"{manifest.name}: {len(utterances):,} recordings of {speakers.max() + 1} speakers"
    if longer := len(rows) - len(utterances):
        name += f"; {longer:,} that last over {LONGEST_SECONDS:g} s are left out"
    return Recordings(name, Utterances.of(utterances), speakers)


def _number(names: Sequence[str]) -> np.ndarray:
    """Numbers names in a random order, since sorted names often sort by sex or corpus."""
    distinct, numbers = np.unique(names, return_inverse=True)
    return np.random.default_rng(0).permutation(len(distinct))[numbers]


def _trim(waveform: np.ndarray) -> np.ndarray:
    """Cuts off the silence around a word, which is what lies 26 dB below its peak."""
    loud = np.flatnonzero(np.abs(waveform) > 0.05 * np.abs(waveform).max())
    return waveform[loud[0] : loud[-1]]
