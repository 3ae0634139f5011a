"""Waveforms: reading, choosing channels, cutting at pauses, and batching."""

from ...core.audio.reading import AudioError as AudioError
from ...core.audio.reading import read as read
from ...core.audio.reading import stream as stream
