"""Decodes SPHERE files that Shorten has compressed, each coding with the library that is exact.

FFmpeg has no decoder for mu-law. desphere has one for both, but its running mean of linear samples
is wrong once their bit shift changes; mu-law streams have no such mean. Both were compared with
sph2pipe. A stream cannot seek, so it is decoded whole.
"""

import io
import pathlib
from collections.abc import Iterator

import numpy as np

from ....core.guards import extras
from . import sphere
from .blocks import AudioError, Part

with extras.needed("speech"):
    import av
    import desphere
    import soundfile
    from av.error import FFmpegError

_FULL_SCALE = np.float32(32768)  # of 16-bit samples


def as_part(path: pathlib.Path, content: bytes) -> Part:
    """Decodes the bytes of one such file; `path` is for messages."""
    try:
        header = desphere.SphereHeader.parse(content)
        if header.sample_coding.startswith("ulaw"):
            wave = io.BytesIO(desphere.transcode_bytes(content))
            samples, _ = soundfile.read(wave, dtype="int16", always_2d=True)
        else:
            samples = _decode_linear(content)[: header.sample_count]
        if samples.shape != (header.sample_count, header.channel_count):
            raise ValueError(f"it has {len(samples)} of its {header.sample_count} samples")
    except (desphere.DesphereError, FFmpegError, soundfile.LibsndfileError, ValueError) as error:
        raise AudioError(
            f"{path}: not readable as audio ({error}); if it is not cut off, "
            f"{sphere.find_remedy(path)}."
        ) from None

    def read(first: int, size: int) -> Iterator[np.ndarray]:
        for start in range(first, len(samples), size):
            yield samples[start : start + size] / _FULL_SCALE

    return Part(header.sample_rate, header.channel_count, len(samples), read)


def _decode_linear(content: bytes) -> np.ndarray:
    """Returns ``[frames, channels]`` int16."""
    with av.open(io.BytesIO(content), "r", format="nistsphere") as container:
        planes = [frame.to_ndarray() for frame in container.decode(audio=0)]
    if not planes or planes[0].dtype != np.int16:
        raise ValueError("FFmpeg finds no 16-bit samples in it")
    return np.concatenate(planes, axis=1).T
