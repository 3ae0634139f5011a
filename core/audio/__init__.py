"""The one reader of audio files, for recognizers and for quantized models of sound.

`reading` gives waveforms, `tracks` all audio streams of a file, and `containers` opens the formats.
"""
