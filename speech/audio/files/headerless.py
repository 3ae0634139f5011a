"""Files of bare samples, whose suffix is all that tells their format.

Such a file is read only if its codec has one sample rate, as G.711 has 8 kHz. FFmpeg would assume
44.1 kHz for it, and for linear samples too.
"""

import pathlib

from ....core.guards import extras
from ....core.guards.paths import as_bytes
from . import file_bytes, joined_files, ogg_chains

with extras.needed("speech"):
    import soundfile

_G711_RATE = 8000  # Hz
# libsndfile's subtypes, by the suffixes of sox and of Asterisk.
_G711_SUBTYPES = {".ul": "ULAW", ".ulaw": "ULAW", ".al": "ALAW", ".alaw": "ALAW"}
WITHOUT_RATE = ("s8", "u8", "s16le", "u16le", "aptx", "aptx_hd", "dfpwm")
"""The formats that FFmpeg chooses by a suffix, such as ``.sw``, and whose rate it then guesses."""


def is_g711(path: pathlib.Path) -> bool:
    """Whether a file has a suffix of G.711, and no header such as that of WAV or AU."""
    if path.suffix.lower() not in _G711_SUBTYPES:
        return False
    # Only long signatures count: faint mu-law samples have the bits that begin an MP3 frame.
    with path.open("rb") as source:
        head = file_bytes.skip_tags(source).read(joined_files.SIGNATURE_BYTES)
    has_header = joined_files.find_signature(head) or head.startswith(ogg_chains.MARK)
    return not (has_header or joined_files.is_media_container(path))


def open_g711(path: pathlib.Path) -> soundfile.SoundFile:
    """Opens a file that `is_g711`, as one channel."""
    subtype = _G711_SUBTYPES[path.suffix.lower()]
    return soundfile.SoundFile(
        as_bytes(path), samplerate=_G711_RATE, channels=1, format="RAW", subtype=subtype
    )
