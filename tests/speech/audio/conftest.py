from collections.abc import Callable

import numpy as np
import pytest


@pytest.fixture
def room() -> Callable[..., np.ndarray]:
    """``(waveform, delay in s, direct-to-reverberant ratio in dB) -> waveform``, at 8 kHz."""
    random = np.random.default_rng(0)

    def hear(waveform: np.ndarray, delay: float, direct: float = 0.0) -> np.ndarray:
        response = random.normal(size=4000) * np.logspace(0, -3, 4000)
        response *= 10 ** (-direct / 20) / np.linalg.norm(response)
        response[0] = 1
        response = np.pad(response / np.linalg.norm(response), (round(delay * 8000), 0))
        size = 1 << (len(waveform) + len(response)).bit_length()
        heard = np.fft.irfft(np.fft.rfft(waveform, size) * np.fft.rfft(response, size))
        noise = 3e-4 * random.normal(size=len(waveform))
        return (heard[: len(waveform)] + noise).astype(np.float32)

    return hear


@pytest.fixture
def talkers(prompt) -> tuple[np.ndarray, np.ndarray]:
    """Six seconds at 8 kHz of two who speak for four: the first from 0 s, the second from 2 s."""
    first, second = prompt("demo-congrats")[:32_000], prompt("demo-instruct")[8000:40_000]
    return np.pad(first, (0, 16_000)), np.pad(second, (16_000, 0))
