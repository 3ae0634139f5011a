"""The one reader of audio files, for recognizers and for quantized models of sound.

`reading` gives waveforms, `tracks` those to transcribe, and `containers` opens the formats.
"""
