"""``gossamer corpus KIND``: check a list of recordings for ``gossamer train``, or write one."""

import dataclasses
import sys
from pathlib import Path
from typing import Annotated

import tyro

from ..core.files import own_files
from ..core.guards.texts import show
from ._messages import HELP_FLAGS
from ._parsing import parse

USAGE = """usage: gossamer corpus KIND ...

kinds:
  check         validate your manifest: durations, splits, characters and suspicious entries
  an4           prepare AN4 for `gossamer paper --full`
  switchboard   prepare Switchboard-1, Fisher and Hub5'00 from the LDC distributions
  synthetic     synthesize speech from any text, over simulated telephone channels
  voices        list the voices of the installed speech synthesizers

examples:
  gossamer corpus check my/recordings.tsv
  gossamer corpus switchboard --help
  gossamer corpus synthetic spoken --text sentences.txt --hours 10
  gossamer train transducer paper_swb300 --data swb/switchboard.tsv"""

CHECK = """Validate a manifest before training. Reports split sizes, durations, the character set,
the speaking rate and suspicious entries (unreadable, silent, clipped, duplicated, too fast, too
slow or without words).

examples:
  gossamer corpus check my/recordings.tsv
  gossamer corpus check LibriSpeech/dev-clean
  gossamer corpus check cv-corpus/de/train.tsv --language de"""

AN4 = """Write a manifest for the AN4 corpus from a clone of https://github.com/cmusphinx/an4. The
full speech experiments (`gossamer paper --full`) use this manifest. Audio files are not copied.

examples:
  gossamer corpus an4 an4
  gossamer paper 2203.15176 --full --data an4.tsv"""

SWITCHBOARD = """Write a training and evaluation manifest for the LDC's conversational telephone
speech corpora. Audio files are not copied. The corpora are licensed by the LDC and are not
included.

examples:
  gossamer corpus switchboard swb --audio LDC97S62 --transcripts swb_ms98_transcriptions
  gossamer corpus switchboard swb --audio LDC97S62 --transcripts swb_ms98_transcriptions \\
      --hub5-audio LDC2002S09 --hub5-transcripts LDC2002T43 --fisher-transcripts LDC200?T19
  gossamer train transducer paper_swb300 --data swb/switchboard.tsv --run runs/swb300
  gossamer evaluate runs/swb300 --sclite scores"""


SYNTHETIC = """Synthesize telephone speech from any text with espeak-ng, flite and festival. The 8
kHz audio is band-limited to 300-3400 Hz, with varying levels, added noise, and mu-law and other
codecs. Rerun the same command to resume an interrupted build, or increase --hours to extend the
corpus.

examples:
  gossamer corpus synthetic spoken --hours 2
  gossamer corpus synthetic spoken --text sentences.txt prompts --hours 10 --engines flite espeak-ng
  gossamer train transducer small --data spoken/synthetic.tsv"""
_COMMON_SYNTHETIC = ("--text", "--hours", "--language", "--engines")

VOICES = """List the voices of the installed speech synthesizers.

examples:
  gossamer corpus voices
  gossamer corpus voices --language de"""


@dataclasses.dataclass(frozen=True)
class Check:
    """What to check."""

    corpus: Annotated[Path, tyro.conf.Positional]
    """Manifest or corpus folder, in any format that training accepts."""
    language: str | None = None
    """Language code of the transcripts. Defaults to the manifest's column `language`, or `en`."""


@dataclasses.dataclass(frozen=True)
class An4:
    """The corpus and its manifest."""

    folder: Annotated[Path, tyro.conf.Positional]
    """Corpus folder, which contains `etc` and `wav`."""
    output: Path = Path("an4.tsv")
    """Manifest to write."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


@dataclasses.dataclass(frozen=True)
class Switchboard:
    """Folders of the corpora; files may be arranged in any way."""

    output: Annotated[Path, tyro.conf.Positional]
    """Output folder for the manifest, `switchboard.tsv`, and its accompanying files."""
    audio: tuple[Path, ...]
    """Switchboard-1 audio (LDC97S62): files such as sw02001.sph, or decoded .wav or .flac files."""
    transcripts: tuple[Path, ...]
    """Switchboard-1 transcripts from Mississippi State University: swb_ms98_transcriptions."""
    hub5_audio: tuple[Path, ...] = ()
    """Hub5'00 audio (LDC2002S09), used as the test split."""
    hub5_transcripts: tuple[Path, ...] = ()
    """Hub5'00 reference transcripts (LDC2002T43): hub5e00.english.000405.stm and
    en20000405_hub5.glm."""
    fisher_audio: tuple[Path, ...] = ()
    """Fisher English audio (LDC2004S13, LDC2005S13), used as additional training data."""
    fisher_transcripts: tuple[Path, ...] = ()
    """Fisher transcripts (LDC2004T19, LDC2005T19). Without the audio, they are used only for
    language models."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


@dataclasses.dataclass(frozen=True)
class Synthetic:
    """Speech synthesis options."""

    output: Annotated[Path, tyro.conf.Positional]
    """Output folder for the audio files and their manifest, `synthetic.tsv`."""
    text: tuple[str, ...] = ("prompts",)
    """Text to synthesize: `prompts` (the transcripts of the telephone prompts, without their test
    split), or UTF-8 files with one sentence per line, plain or gzipped."""
    hours: float = 1.0
    """Hours of speech to synthesize."""
    engines: tuple[str, ...] = ()
    """Synthesizers to use: espeak-ng, flite or festival. Defaults to all installed synthesizers."""
    voices: tuple[str, ...] = ()
    """Voices to use, as listed by `gossamer corpus voices`. Defaults to all voices."""
    language: str = "en"
    """Language of the text and voices. Languages other than English require espeak-ng."""
    speed: tuple[float, float] = (0.85, 1.2)
    """Range of speaking rates, relative to the voice's normal rate."""
    pitch: tuple[float, float] = (0.9, 1.1)
    """Pitch range, relative to the voice's normal pitch."""
    snr: tuple[float, float] = (10.0, 40.0)
    """Range of the signal-to-noise ratio in dB."""
    max_seconds: float = 9.0
    """Maximum utterance duration in seconds. Must fit in the longest training bucket."""
    seed: int = 0
    """Random seed."""
    processes: int | None = None
    """Number of worker processes. Defaults to one per CPU core."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


@dataclasses.dataclass(frozen=True)
class Voices:
    """Which voices to list."""

    engines: tuple[str, ...] = ()
    """Synthesizers whose voices to list. Defaults to all installed synthesizers."""
    language: str = "en"
    """Language of the voices."""


def main(words: list[str]) -> int:
    """Runs ``gossamer corpus`` with the words after it; returns the exit status."""
    if not words or words[0] in HELP_FLAGS:
        show(USAGE)
        return 0
    kinds = {
        "check": _check,
        "an4": _list_an4,
        "switchboard": _list_switchboard,
        "synthetic": _synthesize,
        "voices": _list_voices,
    }
    if words[0] not in kinds:
        raise ValueError(f"no kind {words[0]!r}; choose from {', '.join(kinds)}.")
    return kinds[words[0]](words[1:])


def _check(words: list[str]) -> int:
    """Runs ``gossamer corpus check``: prints a manifest's statistics and its suspect lines.

    `words` are the command-line arguments. The exit status is 0 even if lines look wrong.
    """
    arguments = parse(Check, words, "corpus check", CHECK)
    from ..speech.jobs import corpus_check

    report = corpus_check.check(arguments.corpus, language=arguments.language)
    show("\n".join(corpus_check.describe(report)))
    show(f"\nlines that look wrong: {len(report.faults)}")
    for fault in report.faults:
        show(f"  {fault}")
    return 0


def _list_an4(words: list[str]) -> int:
    """Runs ``gossamer corpus an4``: writes the manifest of AN4; returns the exit status."""
    arguments = parse(An4, words, "corpus an4", AN4)
    from ..speech.corpora import an4

    with own_files.protect([arguments.output], overwrite=arguments.overwrite):
        rows = an4.write_manifest(arguments.folder, arguments.output)
    num_speakers = len({row.speaker for row in rows})
    show(f"{arguments.output}: {len(rows):,} recordings of {num_speakers} speakers")
    left_out = ", ".join(an4.LEFT_OUT)
    show(f"Left out, as in the manual's experiments: the speakers {left_out}.", file=sys.stderr)
    return 0


def _list_switchboard(words: list[str]) -> int:
    """Runs ``gossamer corpus switchboard``: writes a manifest of the LDC's telephone corpora.

    Prints the size of each split, and on standard error what was left out or has no audio. `words`
    are the command-line arguments. Returns the exit status.
    """
    arguments = parse(Switchboard, words, "corpus switchboard", SWITCHBOARD)
    from ..speech.corpora import ldc

    # The other options are folders of the corpora, named as the fields of `Sources`.
    options = dataclasses.asdict(arguments)
    output, overwrite = options.pop("output"), options.pop("overwrite")
    names = [f"{ldc.NAME}.tsv", "sentences.txt"]
    if arguments.hub5_audio:
        names += [f"{ldc.NAME}.stm", f"{ldc.NAME}.glm"]
    with own_files.protect([output / name for name in names], overwrite=overwrite):
        gathered = ldc.build(output, ldc.Sources(**options))
    show(f"{'split':<8}{'conversations':>14}{'utterances':>12}{'hours':>8}{'words':>10}")
    for split in ("train", "dev", "test"):
        segments = [row.segment for row in gathered.rows if row.split == split]
        hours = sum(row.end - row.start for row in segments) / 3600
        num_words = sum(len(row.text.split()) for row in segments)
        num_conversations = len({row.recording for row in segments})
        show(f"{split:<8}{num_conversations:>14}{len(segments):>12}{hours:>8.2f}{num_words:>10}")
    if left_out := gathered.left_out.most_common():
        reasons = ", ".join(f"{number} {reason}" for reason, number in left_out)
        show(f"Left out: {reasons}.", file=sys.stderr)
    if gathered.missing:
        names = ", ".join(gathered.missing[:5]) + (", ..." if len(gathered.missing) > 5 else "")
        show(f"No recording of {len(gathered.missing)}: {names}.", file=sys.stderr)
    show(f"List: {output / f'{ldc.NAME}.tsv'}", file=sys.stderr)
    return 0


def _synthesize(words: list[str]) -> int:
    """Runs ``gossamer corpus synthetic``: renders texts as telephone speech, with a manifest.

    Prints the size of the corpus, and why utterances were left out. `words` are the command-line
    arguments. Returns the exit status.
    """
    arguments = parse(Synthetic, words, "corpus synthetic", SYNTHETIC, common=_COMMON_SYNTHETIC)
    from ..core.runs import progress
    from ..speech.corpora import sentences
    from ..speech.corpora.synthetic import synthetic_corpus, voices

    speakers = voices.find_voices(
        arguments.engines, language=arguments.language, names=arguments.voices
    )
    text = sentences.read_sentences(arguments.text, language=arguments.language, repeats=False)
    plan = synthetic_corpus.Plan.of(
        text.train,
        text.dev,
        voices=tuple(speakers),
        speed=arguments.speed,
        pitch=arguments.pitch,
        snr=arguments.snr,
        max_seconds=arguments.max_seconds,
        seed=arguments.seed,
    )
    with (
        own_files.protect([arguments.output / "synthetic.tsv"], overwrite=arguments.overwrite),
        progress.Amount(arguments.hours, "hours") as amount,
    ):
        result = synthetic_corpus.build(
            arguments.output,
            plan,
            hours=arguments.hours,
            processes=arguments.processes,
            progress=lambda number, seconds: amount.report(seconds / 3600, f"{number} utterances"),
        )
    show(f"{result.utterances} utterances, {result.seconds / 3600:.2f} hours: {result.list}")
    if result.left_out:
        reasons = ", ".join(f"{number} {reason}" for reason, number in result.left_out.items())
        show(f"Left out: {reasons}.", file=sys.stderr)
    return 0


def _list_voices(words: list[str]) -> int:
    """Runs ``gossamer corpus voices``: prints the installed synthesizers' voices of a language.

    For a missing synthesizer it names the Debian packages. Returns the exit status.
    """
    arguments = parse(Voices, words, "corpus voices", VOICES)
    from ..speech.corpora.synthetic import voices

    for voice in voices.find_voices(arguments.engines, language=arguments.language):
        show(f"{voice.engine:<11}{voice.name:<24}{voice.about}".rstrip())
    for engine, (packages, *_) in voices.ENGINES.items():
        if not voices.is_installed(engine):
            show(f"{engine} is not installed: apt-get install {packages}", file=sys.stderr)
    return 0
