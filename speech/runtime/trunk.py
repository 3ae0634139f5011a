"""A trained hybrid's frozen encoder (`trunk`) as the feature extractor of a transducer.

Its output, one vector per 20 ms, separates phones independently of the speaker, so a small
transducer on top has little more to learn than spelling.  It runs in NumPy, also in training, where
each recording is encoded once and cached.

It attends to the whole recording.  Streaming encodes windows instead and keeps the middle of each:

    | PAST_SECONDS | STEP_SECONDS | FUTURE_SECONDS |

The hybrid that is used here has Whisper's encoder. The hash of its file (`digest`) identifies it.
"""

import functools
import hashlib
import math
import os
from pathlib import Path
from typing import NamedTuple

import numpy as np

from ...core.files import cache_entries, cache_kinds, whole_file
from ...core.files.data_folder import cache_dir
from ...core.kernels import blas
from ..config import hybrid_folder
from ..hub.whisper_constants import SIZES
from . import numpy_whisper, packed_hybrid
from .packed_hybrid import FRAME_SECONDS, PackedHybrid

# Chosen by validation loss: halving the past and the step makes the gap to whole recordings 1.7
# times as large, and doubling the future gains little.
PAST_SECONDS, STEP_SECONDS, FUTURE_SECONDS = 5.12, 1.28, 0.64
# Transducers identify `english` by its file of release 0.2.0, which lacks the checksum.
_DIGEST_ALIASES = {"b5a41d7748d04f8f": "836079decc295db8"}


class Trunk(NamedTuple):
    """A frozen encoder, from samples to frames."""

    hybrid: PackedHybrid
    digest: str  # of its file; identifies the encoder that a transducer was trained with

    @property
    def size(self) -> int:
        """Dimension of an output frame."""
        return SIZES[self.hybrid.config.encoder][1]

    @property
    def sample_rate(self) -> int:
        """Input sample rate in Hz."""
        return self.hybrid.data.sample_rate

    @property
    def is_running(self) -> bool:
        """Always true: supports streaming."""
        return True

    @blas.single_threaded()
    def encode(self, waveform: np.ndarray) -> np.ndarray:
        """``[samples]`` in [-1, 1] to ``[frames, size]`` float16."""
        features = numpy_whisper.read_features(waveform, self.sample_rate)
        if not len(features):
            return np.zeros((0, self.size), np.float16)
        frames = numpy_whisper.encode(self.hybrid.layers, self.hybrid.config.encoder, features)
        return frames.astype(np.float16)

    def recall(self, waveform: np.ndarray) -> np.ndarray:
        """Returns the frames of a recording, cached on disk by its hash: 0.2 GB per hour."""
        name = hashlib.sha256(np.asarray(waveform, np.float32).tobytes()).hexdigest()[:32]
        path = cache_dir() / "trunks" / self.digest / f"{name}.npy"
        try:
            return np.load(path, allow_pickle=False)
        except (FileNotFoundError, EOFError, ValueError):  # not there, or damaged
            frames = self.encode(waveform)
        # Create the folder, marked as a cache of ours. The file appears only when it is complete.
        cache_entries.claim(path.parent, cache_kinds.FRAMES)
        with whole_file.draft(path) as draft, draft.open("wb") as file:
            np.save(file, frames)
        return frames

    def stream(self) -> "TrunkStream":
        """Starts a stream."""
        return TrunkStream(self)


class CachedTrunk(NamedTuple):
    """A frozen encoder for whole recordings, whose frames come from its cache on disk."""

    encoder: Trunk
    is_running: bool = False

    def stream(self) -> "CachedTrunk":
        """Starts a recording."""
        return self

    def feed(self, samples: np.ndarray, *, is_last: bool = False) -> np.ndarray:
        """Returns the frames ``[frames, size]`` of a whole recording."""
        assert is_last
        return self.encoder.recall(samples).astype(np.float32)


class TrunkStream:
    """Encodes one recording in chunks of any length."""

    def __init__(self, trunk: Trunk):
        """Starts with no samples; `_hop` is the number of samples per output frame."""
        self._trunk = trunk
        self._hop = round(FRAME_SECONDS * trunk.sample_rate)
        self._samples = np.zeros(0, np.float32)
        self._known = 0  # frames at the start of `_samples` that were already returned

    def feed(self, samples: np.ndarray, *, is_last: bool = False) -> np.ndarray:
        """Consumes the next samples.

        Args:
            samples: ``[samples]`` in [-1, 1].
            is_last: whether the recording ends here; the remainder is then encoded at once.

        Returns:
            The newly available frames, ``[frames, size]`` float32.
        """
        self._samples = np.concatenate([self._samples, np.asarray(samples, np.float32)])
        # The buffer begins with `_known` frames that earlier calls returned. They are encoded again
        # as past context. A frame has `_hop` samples.
        if is_last:
            return self._trunk.encode(self._samples)[self._known :].astype(np.float32)
        past, step, future = map(num_frames, (PAST_SECONDS, STEP_SECONDS, FUTURE_SECONDS))
        new_frames = [np.zeros((0, self._trunk.size), np.float32)]
        while True:
            window_samples = (self._known + step + future) * self._hop
            if len(self._samples) < window_samples:
                return np.concatenate(new_frames)
            window = self._trunk.encode(self._samples[:window_samples])
            new_frames.append(window[self._known : self._known + step])
            # Keep at most `past` returned frames as the next window's context.
            num_returned = self._known + step
            self._known = min(num_returned, past)
            num_dropped = num_returned - self._known
            self._samples = self._samples[num_dropped * self._hop :]


def num_frames(seconds: float) -> int:
    """The most frames that a recording of this length has."""
    return math.ceil(round(seconds / FRAME_SECONDS, 6))


def find(name: str) -> Trunk:
    """The frozen encoder of a hybrid, by bundled name or run folder.

    Raises:
        ValueError: if there is no such hybrid, or it has no Whisper encoder.
    """
    # Packed transducers hold this name, so it must not depend on the working directory.
    bundled = hybrid_folder.ENGLISH
    folder = bundled if name == bundled.name else hybrid_folder.find(name)
    if folder is None:
        raise ValueError(
            f"`model.trunk` must be `english` or the folder of a hybrid, got {name!r}, where there "
            "is none; a transducer needs its frozen encoder at the path used in training."
        )
    path = (folder / hybrid_folder.PACKED).resolve()
    trunk = _read(path, path.stat().st_mtime_ns)  # cached until the file changes
    if trunk.hybrid.config.encoder == "lstm":
        raise ValueError(
            f"`model.trunk` must have an encoder of Whisper, as `english` has; {name} has an LSTM."
        )
    return trunk


def check(path: str | os.PathLike, name: str | None, digest: str | None) -> None:
    """Raises if a transducer's frozen encoder is missing, or not the one it was trained with."""
    if name is not None and find(name).digest != digest:
        raise ValueError(
            f"{os.fspath(path)}: was trained with another encoder than the one in {name}; put that "
            "one back, or train the transducer anew."
        )


@functools.lru_cache(maxsize=2)
def _read(path: Path, written: int) -> Trunk:
    """Loads a frozen encoder; the modification time `written` is only a key of the cache."""
    del written  # a file that was replaced is read anew
    digest = hashlib.sha256(path.read_bytes()).hexdigest()[:16]
    return Trunk(packed_hybrid.read(path), _DIGEST_ALIASES.get(digest, digest))
