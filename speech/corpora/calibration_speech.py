"""Speech on which pretrained recognizers are calibrated: the bundled prompts, distorted.

The prompts are an English and an Italian voice on a telephone. So that a quantized model also suits
other speech, they get another pitch and tempo, high frequencies, noise and reverberation.
"""

import functools
from pathlib import Path

import numpy as np

from ...core.files import table_file
from .. import audio

_PROMPTS = Path(__file__).parents[1] / "prompts"
_PROMPT_CHARACTERS = range(21, 70)  # length of the prompts that are used
_SPEEDS = 0.8, 1.4  # range of the factor by which the speech is stretched
_REVERSED_SHARE = 0.25  # of the turns of a conversation
_INTERRUPTED_SHARE = 0.3  # of these turns, during which a second voice speaks
_SECOND_VOICE_DB = 4, 20  # range of its level below the first


def draw(
    random: np.random.Generator, num_prompts: int, sample_rate: int, max_samples: int
) -> tuple[np.ndarray, str]:
    """Joins some random English prompts, cuts them to `max_samples`, and distorts them.

    Returns:
        The samples, and the text of all prompts as sentences, each after a space.
    """
    prompts = random.choice(_read_rows(), num_prompts, replace=False)
    rate = int(sample_rate * random.uniform(*_SPEEDS))  # another pitch and tempo
    speech = np.concatenate([_read_prompt(row, rate) for row in prompts])
    sentences = "".join(f" {row['text'].capitalize()}." for row in prompts)
    return _distort(speech[:max_samples], random), sentences


def draw_turn(
    random: np.random.Generator, sample_rate: int, num_samples: int
) -> tuple[np.ndarray, str]:
    """Makes a turn of a conversation in any language, out of the prompts of both voices.

    Returns:
        The samples ``[num_samples]``, and the text of the first voice's prompts as `draw` gives it.
    """
    speech, sentences = _draw_voice(random, sample_rate, num_samples)
    if random.random() < _REVERSED_SHARE:
        speech = speech[::-1]  # sounds and their orders that neither language has
    if random.random() < _INTERRUPTED_SHARE:
        second, _ = _draw_voice(random, sample_rate, num_samples)
        level = speech.std() * 10 ** (-random.uniform(*_SECOND_VOICE_DB) / 20)
        speech = speech + second / second.std() * level
    return _distort(speech, random), sentences


def _draw_voice(
    random: np.random.Generator, sample_rate: int, num_samples: int
) -> tuple[np.ndarray, str]:
    """Fills `num_samples` with random prompts of one voice, and gives their sentences too."""
    rows = _read_rows(random.choice(["transcripts.tsv", "italian.tsv"]))
    rate = int(sample_rate * random.uniform(*_SPEEDS))  # another pitch and tempo
    speech, sentences = np.zeros(0, np.float32), ""
    while len(speech) < num_samples:
        row = random.choice(rows)
        speech = np.concatenate([speech, _read_prompt(row, rate)])
        sentences += f" {row['text'].capitalize()}."
    return speech[:num_samples], sentences


@functools.cache
def _read_rows(table: str = "transcripts.tsv") -> np.ndarray:
    """Reads the rows of a table's training prompts that have a suitable length."""
    rows = (row for _, row in table_file.read(_PROMPTS / table, ["text"]))
    return np.array(
        [row for row in rows if row["split"] == "train" and len(row["text"]) in _PROMPT_CHARACTERS]
    )


def _read_prompt(row: dict[str, str], rate: int) -> np.ndarray:
    path = _PROMPTS / row.get("audio", f"{row['name']}.flac")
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
