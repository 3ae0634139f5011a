"""Audio files and waveforms: reading, resampling, cutting at pauses, and batching."""

from .reading import AudioError as AudioError
from .reading import read as read
from .reading import stream as stream
