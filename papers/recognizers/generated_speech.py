"""Generated recordings of many speakers, for experiments that are run without `--data`.

The bundled voice spells words and says numbers, as the speakers of AN4 do. Each generated speaker
has a speed, and noise of its own color.
"""

import dataclasses

import numpy as np
import scipy.signal

from ... import speech
from ...core.guards import extras

with extras.needed("speech"):
    import soxr

RATE = 8000  # Hz
PER_SPEAKER = 12  # recordings, about as many as a speaker of AN4 has
DIGITS = ("zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine")

_SPEEDS = (1.0, 1.5)  # the prompts are spoken slowly
_DECIBELS = (5.0, 20.0)  # of speech over noise: a transducer then gets a quarter of the words wrong


def generate(num_speakers: int) -> speech.Corpus:
    """Returns a corpus whose `train` has `PER_SPEAKER` recordings of each speaker, in order."""
    generator = np.random.default_rng(0)
    prompts = speech.open_data("prompts").as_test()
    words = {word for text in prompts.test.texts for word in text.split() if word.isalpha()}
    spellable = sorted(word for word in words if 4 <= len(word) <= 6)
    names = {letter: f"letters/{letter}" for letter in set("".join(spellable))}
    names |= {word: f"digits/{digit}" for digit, word in enumerate(DIGITS)}
    waveforms = {utterance.name: utterance.waveform for utterance in prompts.test}
    sounds = {word: _trim(waveforms[name]) for word, name in names.items()}

    def draw_text() -> str:
        if generator.random() < 1 / 4:
            return " ".join(generator.choice(DIGITS, generator.integers(3, 6)))
        return " ".join(generator.choice(spellable))

    examples = []
    for _ in range(num_speakers):
        speed, ratio = generator.uniform(*_SPEEDS), generator.uniform(*_DECIBELS)
        pole = generator.uniform(0.0, 0.9)  # from white noise to a rumble
        for _ in range(PER_SPEAKER):
            text = draw_text()
            clean = np.concatenate([sounds[word] for word in text.split()])
            # Resampling changes tempo and pitch together. Each end gets 0.1 s without speech.
            clean = np.pad(soxr.resample(clean, speed * RATE, RATE), RATE // 10)
            white = generator.standard_normal(len(clean))
            noise = np.asarray(scipy.signal.lfilter([1.0], [1.0, -pole], white))
            noise *= clean.std() / noise.std() * 10 ** (-ratio / 20)  # `ratio` dB below the speech
            waveform = (0.3 * (clean + noise)).astype(np.float32)  # which stays within [-1, 1]
            examples.append({"speech": waveform, "text": text})
    corpus = speech.open_data({"train": examples}, source_rate=RATE)
    return dataclasses.replace(corpus, attribution=prompts.attribution)


def _trim(waveform: np.ndarray) -> np.ndarray:
    """Cuts off the silence around a word, which is what lies 26 dB below its peak."""
    loud = np.flatnonzero(np.abs(waveform) > 0.05 * np.abs(waveform).max())
    return waveform[loud[0] : loud[-1]]
