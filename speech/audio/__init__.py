"""Waveforms: reading, choosing channels, cutting at pauses, and batching."""

from .files.reading import AudioError as AudioError
from .files.reading import read as read
from .files.reading import stream as stream
