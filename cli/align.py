"""``gossamer align AUDIO TEXT``: forced alignment of a transcript to audio."""

import dataclasses
import re
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import tyro

from ..core._guards.texts import one_word, show
from ..speech.config import hybrid_folder

if TYPE_CHECKING:
    from collections.abc import Iterator

    import numpy as np

    from ..speech.graphs.hmm.alignment import Segment

DESCRIPTION = """Force-align a transcript to audio: times of words and phones, by a hybrid
recognizer.

examples:
  gossamer align recording.wav "please enter your password"
  gossamer align --run runs/hybrid recording.wav text.txt --format textgrid > recording.TextGrid"""

FILE_NAME = re.compile(r"\S+/\S*|\S+\.[A-Za-z]\w{1,7}|.+\.(txt|text|lab|trn)", re.IGNORECASE)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Arguments:
    """What to align, and with which model."""

    audio: Annotated[Path, tyro.conf.Positional]
    """Audio file, of any length."""
    text: Annotated[str, tyro.conf.Positional]
    """Transcript, or the path of a text file."""
    channel: int | None = None
    """Channel in which the text is spoken, from 1; needed where there are several."""
    audio_stream: int | None = None
    """Audio stream of a video, counted from 1; by default the one that players take."""
    run: Path = Path(hybrid_folder.ENGLISH.name)
    """Run folder of `gossamer train hybrid`; by default the bundled model."""
    lexicon: str | None = None
    """`cmu`, `graphemic` or the path of a dictionary; by default that of the run, with
    letter-to-sound conversion for other words."""
    format: Literal["ctm", "textgrid"] = "ctm"
    """NIST's CTM, or a Praat TextGrid with words and phones."""
    phones: bool = False
    """Write phones instead of words in CTM."""


def main(words: list[str]) -> int:
    """Runs the command; see the module."""
    arguments = tyro.cli(Arguments, prog="gossamer align", description=DESCRIPTION, args=words)
    from ..speech import text
    from ..speech.graphs import pronunciations
    from ..speech.runtime import packed_hybrid

    transcript = _read(arguments.text)
    folder = hybrid_folder.find(arguments.run) or arguments.run
    model = packed_hybrid.read(folder / hybrid_folder.PACKED)
    recording = _Recording(arguments, model.data.sample_rate)
    said = text.normalize(transcript, language=model.data.language).split()
    if not said:
        raise ValueError("`text` must hold at least one word.")
    spoken = pronunciations.of_run(folder, arguments.lexicon, said)
    found = packed_hybrid.align(model, recording.read(), said, spoken)
    if found is None:
        raise ValueError(
            f"{arguments.audio}: its {recording.seconds:.2f} s do not fit the {len(said)} words; "
            "is it the right text?"
        )
    show(_format(arguments, *found, recording.seconds), end="")
    return 0


class _Recording:
    """One channel of a recording; tells how far it was read, on a terminal too."""

    def __init__(self, arguments: Arguments, sample_rate: int):
        self._path, self._channel, self._rate = arguments.audio, arguments.channel, sample_rate
        self._stream = arguments.audio_stream
        self.seconds = 0.0

    def read(self) -> "Iterator[np.ndarray]":
        """Its samples in order, ``[samples]`` each."""
        from ..speech import audio
        from ..speech.transcriber.terminal import Progress

        progress = Progress(is_shown=True)
        progress.begin(str(self._path))
        try:
            for block in audio.stream(self._path, self._rate, audio_stream=self._stream):
                number = block.shape[1]
                if self._channel is None and number > 1:
                    raise ValueError(
                        f"{self._path}: has {number} channels; choose one, as by `--channel 1`."
                    )
                if self._channel is not None and not 1 <= self._channel <= number:
                    raise ValueError(
                        f"{self._path}: has {number} channel(s), so there is no {self._channel}."
                    )
                progress.show(self.seconds)
                yield block[:, (self._channel or 1) - 1]
                self.seconds += len(block) / self._rate
        finally:
            progress.clear()


def _format(
    arguments: Arguments, phones: "list[Segment]", words: "list[Segment]", seconds: float
) -> str:
    from ..speech.corpora import sclite
    from ..speech.graphs.hmm import textgrid

    if arguments.format == "textgrid":
        return textgrid.format_tiers({"words": words, "phones": phones}, seconds)
    name = one_word(arguments.audio.stem)
    lines = sclite.format_ctm(
        sclite.TimedWord(name, "1", one.start, one.end - one.start, one.label)
        for one in (phones if arguments.phones else words)
    )
    return "".join(f"{line}\n" for line in lines)


def _read(text: str) -> str:
    """A text, or what a file of that name holds."""
    from ..core.files import table_file

    try:
        if Path(text).is_file():
            return table_file.read_text(text)
    except OSError:  # too long for a name
        return text
    if FILE_NAME.fullmatch(text):
        raise ValueError(f"{text}: there is no such file; name a text file, or write the words.")
    return text
