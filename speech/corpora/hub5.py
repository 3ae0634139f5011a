"""Hub5'00, the English evaluation of the year 2000 (LDC2002S09, LDC2002T43): SWB and CH.

Twenty Switchboard conversations (``sw_4390``) and twenty CallHome ones (``en_4156``), of which a
part is transcribed. The reference is ``hub5e00.english.000405.stm`` (see `sclite`), with the rules
``en20000405_hub5.glm`` (see `word_mapping`) beside it; where it is missing, the transcripts
``reference/english/*.txt`` are used.

Recognizers of 28 characters output "uhhuh" and "t v"; ``respell`` restores the spelling of the
references, "uh-huh" and "t. v.".

References:
    NIST, The 2000 NIST evaluation plan for recognition of conversational speech over the telephone.
"""

import os
import pathlib
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from . import conversations, fisher, sclite, switchboard

_WORDS = ("a", "i", "o")  # of one letter
_HYPHENATED = {joined: word for word, joined in switchboard.BACKCHANNELS.items()}


class Evaluation(NamedTuple):
    """The reference of an evaluation."""

    segments: list[conversations.Segment]  # to transcribe, each with its plain text
    reference: sclite.Reference
    rules: pathlib.Path | None  # a .glm file


def read_reference(folder: str | os.PathLike[str]) -> Evaluation:
    """Loads the reference from a folder with ``reference`` somewhere below it.

    Raises:
        ValueError: if there is no ``.stm`` or transcript, several ``.stm``, or a malformed line.
    """
    paths = conversations.find_files(folder, [".stm", ".glm", ".txt"])
    references = [path for path in paths if path.suffix.lower() == ".stm"]
    rules = [path for path in paths if path.suffix.lower() == ".glm"]
    if len(references) > 1 or len(rules) > 1:
        several = references if len(references) > 1 else rules
        raise ValueError(
            f"{folder}: holds several references, {several[0]} and {several[1]}; name the folder "
            "of one."
        )
    if references:
        reference = sclite.read_stm(references[0])
        segments = list(_plain_segments(reference.segments))
    else:
        transcripts = [path for path in paths if re.match("(sw|en)_[0-9]+$", path.stem)]
        if not transcripts:
            raise ValueError(f"{folder}: holds neither a *.stm nor sw_*.txt and en_*.txt.")
        segments = [segment for path in transcripts for segment in fisher.read_file(path)]
        reference = sclite.Reference([_to_reference(segment) for segment in segments], {})
    return Evaluation(segments, reference, rules[0] if rules else None)


def respell(words: Sequence[str]) -> list[str]:
    """Converts the normalized words of one segment to the spelling of the references.

    Returns:
        One word for each: backchannels hyphenated, letters with a period. "a", "i" and "o" count
        as letters only after another letter; "i" and "o" also before one.

    Example:
        >>> from gossamer.speech.corpora.hub5 import respell
        >>> respell("uhhuh i saw a t v in the u s".split())
        ['uh-huh', 'i', 'saw', 'a', 't.', 'v.', 'in', 'the', 'u.', 's.']
    """
    is_letter = [re.fullmatch("[a-z](?:'s)?", word) is not None for word in words]
    result = []
    for index, word in enumerate(words):
        continues_acronym = index > 0 and is_letter[index - 1] and "." in result[-1]
        following = "".join(words[index + 1 : index + 2])
        begins_acronym = word in ("i", "o") and re.fullmatch("[b-hj-np-z]", following) is not None
        if is_letter[index] and (continues_acronym or begins_acronym or word not in _WORDS):
            word = f"{word[0]}.{word[1:]}"
        result.append(_HYPHENATED.get(word, word))
    return result


def plain_text(text: str) -> str:
    """One realization of a reference: the first alternatives, with all optional words.

    Example:
        >>> from gossamer.speech.corpora.hub5 import plain_text
        >>> plain_text("{ I'D / I WOULD } (%HESITATION) SEE { @ / THE } TH-")
        "I'D uh SEE TH-"
    """
    innermost = re.compile(r"\{([^{}/]*)(?:/[^{}]*)?\}")
    while innermost.search(text):
        text = innermost.sub(r" \1 ", text)
    for sign, said in {"hesitation": "uh", "bcack": "uh-huh", "bcnack": "uh-uh"}.items():
        text = re.sub(f"%{sign}", said, text, flags=re.IGNORECASE)
    words = re.sub(r"[()%]|<[^<>]*>|\[[^\[\]]*\]", " ", text).replace(". ", " ").rstrip(".").split()
    return " ".join(switchboard.join_backchannel(word) for word in words if word != "@")


def _plain_segments(segments: Sequence[sclite.Segment]) -> Iterator[conversations.Segment]:
    """The scored segments, with plain text."""
    for segment in segments:
        if segment.is_ignored:
            continue
        if segment.channel.upper() not in conversations.SIDES:
            raise ValueError(
                f"the channel of {segment.recording} at {segment.start:g} s must be A or B, got "
                f"{segment.channel!r}."
            )
        yield conversations.Segment(
            name=f"{segment.recording}-{segment.channel}-{round(1000 * segment.start):07d}",
            recording=segment.recording,
            side=segment.channel.upper(),
            start=segment.start,
            end=segment.end,
            text=plain_text(segment.text),
        )


def _to_reference(segment: conversations.Segment) -> sclite.Segment:
    """A segment of a transcript without alternatives."""
    speaker = f"{segment.recording}_{segment.side}"
    return sclite.Segment(
        segment.recording, segment.side, speaker, segment.start, segment.end, (), segment.text
    )
