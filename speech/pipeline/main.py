"""The command line of an exported recognizer."""

import argparse
import dataclasses
import sys
from pathlib import Path
from typing import Any, get_args

from ...core.guards.interruption import closed_pipe
from ...core.guards.texts import show
from ..runtime.transcriber.transcriber import Search, Transcriber
from . import batch, transducer
from .options import Format, Options


@closed_pipe()
def main(folder: Path, words: list[str]) -> int:
    """Transcribes audio files from the command line.

    Args:
        folder: of the export.
        words: the command-line arguments.

    Returns:
        The exit status: 0, 2 if a file could not be read, or 130 after Ctrl-C.
    """
    arguments = vars(_parser(folder.name).parse_args(words))
    try:
        transcriber = Transcriber(folder, threads=arguments["threads"])
        search = Search(**_select(Search, arguments))
        options = Options(**_select(Options, arguments))
        if options.stream:
            transcriber.stream(search)  # refuses a model that cannot stream
        engine = transducer.make_engine(transcriber, search)
        identity = repr((transcriber.manifest, search))  # the manifest has the networks' checksums
        plan = batch.make_plan(arguments["audio"], options)
        return batch.run(plan, engine, model_identity=identity)
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        raise
    except (ValueError, OSError) as error:
        show(error, file=sys.stderr)
        return 2


def _select(kind: type, arguments: dict[str, Any]) -> dict[str, Any]:
    """The arguments that are fields of a dataclass."""
    names = {field.name for field in dataclasses.fields(kind)}
    return {name: value for name, value in arguments.items() if name in names}


def _parser(name: str) -> argparse.ArgumentParser:
    """The argument parser of an exported recognizer, which is run as ``python NAME``.

    Options that are not given are absent from the result, except `threads`, so that the defaults of
    `Search` and `Options` apply.
    """
    parser = argparse.ArgumentParser(
        prog=f"python {name}",
        description="Transcribe audio files, and folders of them.",
        epilog=f"example: python {name} --beam 8 recording.wav",
        argument_default=argparse.SUPPRESS,
    )
    parser.add_argument(
        "audio", nargs="+", type=Path, help="audio files or folders; - is standard input"
    )
    parser.add_argument("--format", choices=get_args(Format), help="output format; txt by default")
    parser.add_argument("--output", type=Path, help="output folder, with one file per recording")
    parser.add_argument("--channel", type=int, help="channel, starting at 1; all by default")
    parser.add_argument("--audio-stream", type=int, help="audio track, from 1; else all but dubs")
    parser.add_argument("--beam", type=int, help="beam width; 1 is greedy")
    parser.add_argument("--nbest", type=int, help="hypotheses per file, with log probabilities")
    parser.add_argument("--external-weight", type=float, help="weight of the external LM")
    parser.add_argument("--source-weight", type=float, help="weight of the source LM")
    parser.add_argument("--length-reward", type=float, help="score added per character")
    parser.add_argument("--prune", type=float, help="pruning threshold, in nats below the best")
    parser.add_argument("--threads", type=int, default=1, help="number of CPU threads")
    parser.add_argument("--line-length", type=int, help="maximum characters per subtitle line")
    parser.add_argument("--lines", type=int, help="maximum lines per subtitle")
    parser.add_argument("--no-vad", dest="vad", action="store_false", help="transcribe pauses too")
    parser.add_argument(
        "--no-wrap", dest="wrap", action="store_false", help="keep each subtitle on one line"
    )
    for name, help_text in (
        ("--overwrite", "replace files in --output that a person may have written or corrected"),
        ("--times", "print JSON with word timestamps"),
        ("--stream", "streaming recognition"),
        ("--one-line", "print all utterances of a stream on one line"),
        ("--raw", "read raw 16-bit samples from standard input"),
    ):
        parser.add_argument(name, action="store_true", help=help_text)
    return parser
