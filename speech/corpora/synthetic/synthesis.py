"""Speech synthesis with a given voice, speed and pitch, trimmed of silence.

Speed is set in the synthesizer. Pitch, with the formants, is shifted by resampling, and the
synthesizer's speed compensates for the change of duration.
"""

import pathlib
import tempfile

import numpy as np

from ....core.guards import extras
from ... import audio
from .voices import ENGINES, SynthesisError, Voice, run

with extras.needed("speech"):
    import soxr

SILENCE = -45.0  # dB, below the loudest 10 ms
MARGIN = 0.03  # s, kept around speech


def speak(
    text: str, voice: Voice, *, sample_rate: int, speed: float = 1.0, pitch: float = 1.0
) -> np.ndarray:
    """Synthesizes a text.

    Args:
        text: normalized, in the language of the voice.
        voice: see `voices.find_voices`.
        sample_rate: Hz of the result.
        speed: factor on the voice's natural speed.
        pitch: factor on its natural pitch.

    Returns:
        ``[samples]`` float32 in [-1, 1], trimmed of silence.

    Raises:
        SynthesisError: if the program fails or writes no sound.
    """
    with tempfile.TemporaryDirectory(prefix="gossamer-") as folder:
        source, target = pathlib.Path(folder, "text.txt"), pathlib.Path(folder, "speech.wav")
        source.write_text(f"{text}\n", encoding="utf-8")
        command = ENGINES[voice.engine].command(voice.name, speed / pitch, source, target)
        run(command)
        try:
            waveform = audio.read(target, 2 * sample_rate)
        except audio.AudioError as error:
            raise SynthesisError(f"{voice.engine} wrote no sound for {text!r}: {error}") from None
    # As if it had been recorded at a higher rate.
    waveform = soxr.resample(waveform, 2 * sample_rate * pitch, sample_rate, quality="HQ")
    return trim(waveform, sample_rate)


def trim(waveform: np.ndarray, sample_rate: int) -> np.ndarray:
    """Trims leading and trailing silence off ``[samples]``; pure silence becomes empty.

    A frame of 10 ms is silent if its energy is not above `SILENCE`, in dB relative to the loudest
    frame. `MARGIN` seconds are kept on both sides of the speech.
    """
    frame_size = max(1, sample_rate // 100)
    padded = np.pad(waveform, (0, -len(waveform) % frame_size))
    energy = np.mean(padded.reshape(-1, frame_size).astype(np.float64) ** 2, axis=1)
    loud_frames = np.flatnonzero(energy > 10 ** (SILENCE / 10) * energy.max(initial=0))
    if not len(loud_frames):
        return waveform[:0]
    margin = round(MARGIN * sample_rate)
    return waveform[
        max(0, loud_frames[0] * frame_size - margin) : (loud_frames[-1] + 1) * frame_size + margin
    ]
