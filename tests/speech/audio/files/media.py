"""Media files for tests, written by PyAV or by the program ffmpeg, which gossamer does not need."""

import shutil
import subprocess
from pathlib import Path

import av
import numpy as np
import pytest

needs_ffmpeg = pytest.mark.skipif(shutil.which("ffmpeg") is None, reason="ffmpeg is missing")


def ffmpeg(folder: Path, words: str) -> Path:
    """Runs ffmpeg in a folder; returns the file that the last word names."""
    command = ["ffmpeg", "-nostdin", "-y", "-v", "error", *words.split()]
    subprocess.run(command, cwd=folder, check=True)
    return folder / words.split()[-1]


def encode(container, stream, samples: np.ndarray) -> None:
    """Writes mono samples as the whole of an audio stream."""
    frame = av.AudioFrame.from_ndarray(np.float32(samples)[None], "fltp", "mono")
    frame.sample_rate, frame.pts = stream.codec_context.sample_rate, 0
    container.mux([*stream.encode(frame), *stream.encode(None)])


def write_joined_clips(path: Path, samples: np.ndarray, rate: int, num_clips: int) -> Path:
    """Repeats a clip of AAC as `ffmpeg -f concat -c copy` does: its padding overlaps the next."""
    clip = path.with_name("clip.mp4")
    with av.open(clip, "w") as container:
        encode(container, container.add_stream("aac", rate=rate, layout="mono"), samples)
    with av.open(path, "w") as joined:
        stream, last = None, -rate
        for number in range(num_clips):
            with av.open(clip) as source:
                stream = stream or joined.add_stream_from_template(source.streams.audio[0])
                for packet in source.demux():
                    if packet.size:
                        last = max(packet.pts + number * len(samples), last + 1)
                        packet.pts = packet.dts = last
                        packet.stream = stream
                        joined.mux(packet)
    clip.unlink()
    return path
