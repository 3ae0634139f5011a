"""Fisher English (LDC2004T19, LDC2005T19), and LDC transcripts in the same format.

A transcript covers both sides; each line has start and end in seconds, the side, and the text:

    # fe_03_00001.sph
    7.82 9.35 B: ((i think)) it's a- it's on [laughter] t._v. uh-huh

Hub5'00 (``LDC2002T43/reference/english``) has other markup: ``%um``, ``{breath}`` and
``<contraction e_form="[it=>it]['s=>is]">it's``. Markup is reduced to the spoken words, as in
`switchboard`; words in ``(( ))``, of which the transcriber was unsure, are kept.

References:
    Cieri, Miller, Walker, The Fisher corpus: a resource for the next generations of speech-to-text,
    LREC 2004.
"""

import os
import pathlib
import re
from collections.abc import Iterator

from .conversations import SIDES, Segment, find_files
from .switchboard import join_backchannel

_LINE = re.compile(r"(\d+(?:\.\d*)?)\s+(\d+(?:\.\d*)?)\s+([A-Z])\d*\s*:\s*(.*)")
_TAG = r"""<\w[^<>"]*(?:"[^"]*"[^<>"]*)*>"""  # an attribute may hold brackets and arrows
_SIGN = r"\[[^\[\]]*\]|\{[^{}]*\}|\(\(|\)\)|(?<!\S)[%~+*]"
_NOISE = re.compile(f"{_TAG}|{_SIGN}")
_LETTER = re.compile(r"(?<![A-Za-z])([A-Za-z])\._?")


def read_transcripts(folder: str | os.PathLike[str]) -> Iterator[Segment]:
    """Yields the segments of all ``fe_03_NNNNN.txt`` below a folder, in file order.

    Segments of noise have no text.

    Raises:
        ValueError: if there is no transcript, or a line is malformed.

    Example:
        >>> from gossamer.speech.corpora.fisher import read_transcripts
        >>> segments = read_transcripts("LDC2004T19")
        >>> next(segments).recording
        'fe_03_00001'
    """
    paths = [path for path in find_files(folder, [".txt"]) if path.stem.startswith("fe_03_")]
    if not paths:
        raise ValueError(f"{folder}: holds no transcript fe_03_*.txt.")
    for path in paths:
        yield from read_file(path)


def read_file(path: str | os.PathLike[str]) -> Iterator[Segment]:
    """Yields the segments of one conversation's transcript, with markup removed from the texts.

    Each line is ``start end side: words``, with times in seconds and the side A or B. Empty lines
    and comments are skipped; any other line raises `ValueError`.
    """
    path = pathlib.Path(path)
    for number, line in enumerate(path.read_text("latin-1").splitlines(), start=1):
        if not line.strip() or line.startswith("#"):
            continue
        match = _LINE.fullmatch(line.strip())
        if match is None or match[3] not in SIDES:
            raise ValueError(
                f"{path}, line {number}: must be `start end A: words`, got {line[:60]!r}."
            )
        yield Segment(
            name=f"{path.stem}-{match[3]}-{number:04d}",
            recording=path.stem,
            side=match[3],
            start=float(match[1]),
            end=float(match[2]),
            text=clean(match[4]),
        )


def clean(text: str) -> str:
    """Reduces a transcript to the spoken words; see the module docstring.

    Example:
        >>> from gossamer.speech.corpora.fisher import clean
        >>> clean("((i think)) it's a- [laughter] t._v. %um uh-huh")
        "i think it's a- t v um uhhuh"
    """
    words = _LETTER.sub(r"\1 ", _NOISE.sub(" ", text)).split()
    return " ".join(join_backchannel(word) for word in words)
