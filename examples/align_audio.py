"""Prints when each word of a recording is spoken, given its text (forced alignment).

    pip install '.[speech]'
    python examples/align_audio.py                                  # a bundled recording
    python examples/align_audio.py recording.wav "what is said in it"

Times are exact to a frame of 20 ms. Out-of-vocabulary words need `pip install '.[hybrid]'`: their
pronunciations come from the CMU dictionary, or by letter-to-sound conversion.
"""

import sys
from pathlib import Path

import gossamer

RECORDING = Path(__file__).parents[1] / "speech/prompts/vm-savefolder.flac"

path, text = sys.argv[1:] or (str(RECORDING), "which folder should i save the message to")
aligned = gossamer.speech.load("english").align(path, text)
for word in aligned.words:
    phones = " ".join(
        phone.text for phone in aligned.phones if word.start <= phone.start < word.end
    )
    print(f"{word.start:7.2f} {word.end:7.2f}  {word.text:16}{phones}")
