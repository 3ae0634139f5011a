"""Transcription with Parakeet in 4, 8 or 32 bits; `speech.load` is the way in.

`recognizer` is the file to read first. The network is `network`, and the searches are those of
all our transducers, in `transcriber`.
"""
