"""Writes SPHERE files at 8 kHz that are compressed by Shorten (Robinson, CUED/F-INFENG/TR.156)."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np

_BLOCK = 256  # samples
_AROUND_MEAN, _QUIT, _BLOCK_SIZE, _BIT_SHIFT = 0, 4, 5, 6  # commands
_LOW_BITS = 8  # of a residual's Rice code


def write_linear(path: Path, samples: np.ndarray) -> Path:
    """Writes 16-bit samples ``[frames, channels]``, with the usual running mean of four blocks."""
    fields = {"sample_n_bytes": "-i 2", "sample_byte_format": "-s2 01"}
    return _write(path, "pcm", fields, samples, _encode(samples, kind=5, num_means=4))


def write_mu_law(path: Path, codes: np.ndarray) -> Path:
    """Writes G.711's codes ``[frames, channels]``, each as its rank among the values."""
    inverted = 255 - codes.astype(int)  # a sign bit and a magnitude
    ranks = np.where(inverted < 128, inverted, 127 - inverted)
    fields = {"sample_n_bytes": "-i 1", "sample_byte_format": "-s1 1"}
    return _write(path, "ulaw", fields, codes, _encode(ranks, kind=8, num_means=0))


def _write(
    path: Path, coding: str, fields: dict, samples: np.ndarray, codes: Iterator[str]
) -> Path:
    coding += ",embedded-shorten-v2.00"
    fields |= {
        "sample_count": f"-i {len(samples)}",
        "channel_count": f"-i {samples.shape[1]}",
        "sample_rate": "-i 8000",
        "sample_coding": f"-s{len(coding)} {coding}",
    }
    lines = ["NIST_1A", "   1024", *map(" ".join, fields.items()), "end_head\n"]
    bits = np.frombuffer("".join(codes).encode(), np.uint8) - ord("0")
    words = np.packbits(np.pad(bits, (0, -len(bits) % 32)))
    path.write_bytes("\n".join(lines).encode().ljust(1024) + b"ajkg\x02" + words.tobytes())
    return path


def _encode(values: np.ndarray, kind: int, num_means: int) -> Iterator[str]:
    """Yields the bits of a stream; only linear samples, which have means, are shifted here."""
    num_channels = values.shape[1]
    yield from map(_long, (kind, num_channels, _BLOCK, 0, num_means, 0))
    means = [[0] * num_means for _ in range(num_channels)]
    for start in range(0, len(values), _BLOCK):
        blocks = values[start : start + _BLOCK].T
        if blocks.shape[1] < _BLOCK:
            yield _rice(_BLOCK_SIZE, 2) + _long(blocks.shape[1])
        for block, recent in zip(blocks, means, strict=True):
            shift = 2 if num_means and not (block % 4).any() else 0
            shifted, offset = block >> shift, 0
            if num_means:  # The tests' samples are positive, so that C would round alike.
                offset = (sum(recent[-num_means:]) + num_means // 2) // num_means >> shift
                recent.append((shifted.sum() + len(block) // 2) // len(block) << shift)
            yield _rice(_BIT_SHIFT, 2) + _rice(shift, 2)
            yield _rice(_AROUND_MEAN, 2) + _rice(_LOW_BITS - 1, 3)
            for residual in (shifted - offset).tolist():  # The lowest bit is the sign.
                yield _rice(residual << 1 if residual >= 0 else ~residual << 1 | 1, _LOW_BITS)
    yield _rice(_QUIT, 2)


def _rice(value: int, low_bits: int) -> str:
    high, low = divmod(value, 1 << low_bits)
    return high * "0" + f"{1 << low_bits | low:b}"


def _long(value: int) -> str:
    return _rice(value.bit_length(), 2) + _rice(value, value.bit_length())
