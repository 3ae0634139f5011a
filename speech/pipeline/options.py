"""Input and output options of transcription; imports quickly, for help texts."""

import dataclasses
from pathlib import Path
from typing import Literal

Format = Literal["txt", "srt", "vtt", "tsv", "jsonl", "ctm"]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options:
    """Input and output options."""

    format: Format = "txt"
    """Output format: plain text (`txt`), subtitles (`srt`, `vtt`), a table of segments (`tsv`), one
    JSON object per recording with segments and words (`jsonl`), or words for sclite (`ctm`)."""
    output: Path | None = None
    """Output folder, with one file per recording. After Ctrl-C, rerun the same command to process
    the remaining recordings. By default, results go to standard output."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""
    channel: int | None = None
    """Channel to transcribe, counted from 1 through all audio streams. By default, every channel
    that does not duplicate another is transcribed."""
    audio_stream: int | None = None
    """Audio stream (track) to transcribe, starting at 1. By default, all but dubs."""
    times: bool = False
    """Print JSON Lines with each word's start time in seconds."""
    nbest: int = 1
    """Number of hypotheses to print per file, best first, with log probabilities. At most
    `--beam`."""
    stream: bool = False
    """Streaming recognition: write each utterance as soon as the speaker pauses. When reading
    standard input, partial results appear on standard error if it is a terminal."""
    raw: bool = False
    """Read standard input as raw 16-bit samples at the model's sample rate."""
    vad: bool = True
    """Use voice activity detection: skip silence, and keep only high-confidence words from audio
    that is classified as non-speech."""
    prompt: str | None = None
    """Whisper prompt: text whose names, spelling and style the transcript should follow."""
    line_length: int = 42
    """Maximum number of characters per subtitle line."""
    lines: int = 2
    """Maximum number of lines per subtitle."""
    wrap: bool = True
    """Wrap subtitles to fit `--lines` and `--line-length`. Otherwise, each subtitle is a
    single-line segment of up to 80 characters."""
    one_line: bool = False
    """With `--stream` and `txt` output, write all utterances of a recording on one line."""
    provisional: bool = False
    """With `--stream`, show partial results even if the input is a file or standard error is not a
    terminal."""

    @property
    def is_listed(self) -> bool:
        """Whether `times` or `nbest` determines the output format."""
        return self.times or self.nbest > 1

    @property
    def suffix(self) -> str:
        """The extension of output files."""
        return "jsonl" if self.times else self.format

    def check_output(self) -> None:
        """Raises `ValueError` for inconsistent options."""
        if self.is_listed and self.format != "txt":
            raise ValueError(
                "`--times` and `--nbest` have formats of their own; leave them out, or `--format`."
            )
        if self.provisional and not self.stream:
            raise ValueError("`--provisional` is for live text; add `--stream`.")
        if min(self.line_length, self.lines) < 1:
            raise ValueError("`--line-length` and `--lines` must be at least 1.")
        if self.channel is not None and self.channel < 1:
            raise ValueError(f"`--channel` counts from 1, got {self.channel}.")
