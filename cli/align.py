"""``gossamer align AUDIO TEXT``: forced alignment of a transcript to audio."""

import dataclasses
import re
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import tyro

from ..core import spellings
from ..core.guards.texts import one_word, show
from ..speech.config import hybrid_folder
from ._parsing import parse

if TYPE_CHECKING:
    from ..speech.api import Alignment

DESCRIPTION = """Force-align a transcript to audio. Prints word timestamps and, with a hybrid model,
phone timestamps.

examples:
  gossamer align recording.wav "please enter your password"
  gossamer align --model runs/mine recording.wav text.txt --format textgrid > recording.TextGrid"""

FILE_NAME = re.compile(r"\S+/\S*|\S+\.[A-Za-z]\w{1,7}|.+\.(txt|text|lab|trn)", re.IGNORECASE)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Arguments:
    """What to align, and with which model."""

    audio: Annotated[Path, tyro.conf.Positional]
    """Audio file, of any length."""
    text: Annotated[str, tyro.conf.Positional]
    """Transcript, or the path of a text file."""
    channel: int | None = None
    """Audio channel that contains the speech, starting at 1. Required for multi-channel audio."""
    audio_stream: int | None = None
    """Audio stream (track) that contains the speech, starting at 1, if the file has several."""
    run: Annotated[Path, spellings.MODEL] = Path(hybrid_folder.ENGLISH.name)
    """Any speech recognition model that `transcribe` accepts. Hybrid models produce the most
    precise timestamps."""
    lexicon: str | None = None
    """Pronunciation lexicon for hybrid models: `cmu`, `graphemic` or a file. Defaults to the
    model's lexicon, with letter-to-sound conversion for unknown words."""
    format: Literal["ctm", "textgrid"] = "ctm"
    """Output format: NIST CTM, or a Praat TextGrid with words and phones."""
    phones: bool = False
    """Write phones instead of words in CTM."""
    confidence: bool = True
    """Write the confidence as the sixth column of CTM."""
    spell_digits: bool = False
    """Align each digit as a separate English word, for example `25` as `two` and `five`."""


def main(words: list[str]) -> int:
    """Runs the command with the words after its name; returns the exit status."""
    arguments = parse(Arguments, words, "align", DESCRIPTION)
    from ..speech import api
    from ..speech.pipeline.terminal import Progress
    from ..speech.text import spell_digits

    text = _read(arguments.text)
    if arguments.spell_digits:
        text = spell_digits(text)
    recognizer, progress = api.load(str(arguments.run)), Progress(is_shown=True)
    progress.begin(str(arguments.audio), arguments.audio)
    try:
        aligned = recognizer.align(
            arguments.audio,
            text,
            channel=arguments.channel,
            lexicon=arguments.lexicon,
            audio_stream=arguments.audio_stream,
            progress=progress.show,
        )
    finally:
        progress.clear()
    show(_format(arguments, aligned), end="")
    return 0


def _format(arguments: Arguments, aligned: "Alignment") -> str:
    """Returns the text of an alignment, as a Praat TextGrid or as NIST's CTM.

    A TextGrid has a tier of words and one of phones. CTM has a line for each word, or with
    `--phones` each phone: recording, channel (always 1), start and duration in seconds, text, and
    perhaps the confidence.
    """
    from ..speech.graphs.hmm import alignment, textgrid

    if arguments.phones and not aligned.phones:
        raise ValueError(f"{arguments.run} aligns no phones; take a hybrid.")
    if arguments.format == "textgrid":
        tiers = {"words": aligned.words, "phones": aligned.phones}
        return textgrid.format_tiers(
            {
                recording: [alignment.Segment(*unit[:3], word=0) for unit in tier]
                for recording, tier in tiers.items()
            },
            aligned.seconds,
        )
    recording = one_word(arguments.audio.stem)
    lines = []
    for unit in aligned.phones if arguments.phones else aligned.words:
        line = f"{recording} 1 {unit.start:.3f} {unit.end - unit.start:.3f} {unit.text}"
        if arguments.confidence:
            line += f" {unit.confidence:.3f}"
        lines.append(f"{line}\n")
    return "".join(lines)


def _read(text: str) -> str:
    """Returns the text itself, or the content of the file of that name."""
    from ..core.files import table_file

    try:
        if Path(text).is_file():
            return table_file.read_text(text)
    except OSError:  # too long for a name
        return text
    if FILE_NAME.fullmatch(text):
        raise ValueError(f"{text}: there is no such file; name a text file, or write the words.")
    return text
