"""Transcription with Whisper in 4, 8 or 32 bits; `speech.load` is the way in.

`recognizer` is the file to read first.
"""
