"""Speech on which pretrained recognizers are calibrated: the bundled prompts, distorted.

The prompts are one English voice on a telephone. So that a quantized model also suits other speech,
they get another pitch and tempo, high frequencies, noise and reverberation.
"""

import functools
from pathlib import Path

import numpy as np

from ...core.files import table_file
from .. import audio

_PROMPTS = Path(__file__).parents[1] / "prompts"
_PROMPT_CHARACTERS = range(21, 70)  # length of the prompts that are used
_SPEEDS = 0.8, 1.4  # range of the factor by which the speech is stretched


def draw(
    random: np.random.Generator, num_prompts: int, sample_rate: int, max_samples: int
) -> tuple[np.ndarray, str]:
    """Joins some random prompts, cuts them to `max_samples`, and distorts them.

    Returns:
        The samples, and the text of all prompts as sentences, each after a space.
    """
    prompts = random.choice(_read_rows(), num_prompts, replace=False)
    rate = int(sample_rate * random.uniform(*_SPEEDS))  # another pitch and tempo
    speech = np.concatenate([_read_prompt(row, rate) for row in prompts])
    sentences = "".join(f" {row['text'].capitalize()}." for row in prompts)
    return _distort(speech[:max_samples], random), sentences


@functools.cache
def _read_rows() -> np.ndarray:
    rows = (row for _, row in table_file.read(_PROMPTS / "transcripts.tsv", ["text"]))
    return np.array(
        [row for row in rows if row["split"] == "train" and len(row["text"]) in _PROMPT_CHARACTERS]
    )


def _read_prompt(row: dict[str, str], rate: int) -> np.ndarray:
    path = _PROMPTS / f"{row['name']}.flac"
    return audio.read(path, rate, start=float(row["start"]), end=float(row["end"]))


def _distort(speech: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """Adds high frequencies, noise and reverberation to telephone speech, at random levels."""
    spectrum = np.fft.rfft(speech)
    frequencies = np.linspace(0.01, 1, len(spectrum))  # 1 is half the sample rate

    # A telephone has nothing in the upper half. The mirrored spectrum fills it, and so do the
    # harmonics of the rectified speech.
    harmonics = np.fft.rfft(np.abs(speech)) * (frequencies > 0.5)
    treble = (spectrum[::-1] + harmonics) * frequencies**2
    # From white noise (exponent 0) to brown noise (exponent -1).
    noise = np.fft.rfft(random.normal(size=len(speech))) * frequencies ** -random.uniform(0, 1)
    # A room's response is half a second of noise, which decays within 200 to 1500 samples.
    room = random.normal(size=8000) * np.exp(-np.arange(8000) / random.uniform(200, 1500))
    reverberation = spectrum * np.fft.rfft(room, len(speech))

    def below_speech(added_spectrum: np.ndarray, min_db: float, max_db: float) -> np.ndarray:
        added = np.fft.irfft(added_spectrum, len(speech))
        return added / added.std() * speech.std() * 10 ** (-random.uniform(min_db, max_db) / 20)

    mixed = speech + (
        below_speech(treble, 10, 40)
        + below_speech(noise, 5, 50)
        + below_speech(reverberation, 3, 30)
    )
    peak = 10 ** -random.uniform(0, 1.2)  # 0 to 24 dB below full scale
    return mixed / np.abs(mixed).max() * peak
