"""Reads the commands of Kaldi's ``wav.scp`` that only decode a file, without running them.

    sph2pipe -f wav -p -c 2 call.sph |
    flac -c -d -s book.flac |
    sox call.sph -t wav -r 16000 -b 16 - remix 1 |

Such a command, or a pipeline of them, stands for a file and perhaps one of its channels. A new
sample rate is accepted and ignored, since a corpus has its own. Each program has a list of the
options that keep the sound; any other word, such as an effect or a time range, rules it out.
"""

import dataclasses
import os
import re
import shlex
from collections.abc import Mapping, Sequence

_STANDARD_STREAM = "-"
_NUMBER = "[1-9][0-9]{0,3}"  # of a channel
_RATE = "[0-9.]+k?"
_WITH_HEADER = "wav|sph|nist|flac|mp3|ogg|aiff?|au"  # sox's types for files that state their format

# For each option, a regular expression for its value; None if it takes none.
_Options = Mapping[str, str | None]
_SPH2PIPE: _Options = {"-f": "wav|rif|sph", "-p": None, "-c": "[12]"}
_FLAC: _Options = dict.fromkeys(
    ("-d", "--decode", "-c", "--stdout", "-s", "--silent", "--totally-silent", "-f", "--force")
)
_SOX_INPUT: _Options = {
    **dict.fromkeys(("-q", "-D", "-R", "--no-dither", "-V", "-V0", "-V1", "-V2", "-V3")),
    **dict.fromkeys(("-t", "--type"), _WITH_HEADER),
}
_SOX_OUTPUT: _Options = {
    **_SOX_INPUT,
    **dict.fromkeys(("-r", "--rate"), _RATE),
    **dict.fromkeys(("-b", "--bits"), "16|24|32"),
    **dict.fromkeys(("-e", "--encoding"), "signed(-integer)?|float(ing-point)?"),
    **dict.fromkeys(("-c", "--channels"), "1"),
}
_SOX_EFFECTS: _Options = {"remix": _NUMBER, "channels": "1", "rate": _RATE}


@dataclasses.dataclass(frozen=True)
class Decoded:
    """What a command outputs."""

    file: str
    channel: int | None = None  # of the file, from 0, if the command takes one
    # Whether the output has one channel. Without `channel` it is a mix, so the file must be mono.
    is_mono: bool = False


def parse(command: str) -> Decoded | None:
    """Returns what a command that ends in "|" decodes; None if it does anything else."""
    lexer = shlex.shlex(command, posix=True, punctuation_chars=True)
    lexer.whitespace_split, lexer.commenters = True, ""
    try:
        stages: list[list[str]] = [[]]
        for word in lexer:
            if word == "|":
                stages.append([])
            else:
                stages[-1].append(word)
        if stages.pop():
            return None
        first, *others = map(_parse_stage, stages)
        for stage in others:
            first = _chain(first, stage)
    except ValueError:  # also from shlex, for an open quote
        return None
    return None if first.file == _STANDARD_STREAM else first


def _chain(first: Decoded, second: Decoded) -> Decoded:
    """Returns the output of `second` if it reads that of `first`."""
    if second.file != _STANDARD_STREAM or (first.is_mono and second.channel):
        raise ValueError("The second command does not read the first one's output.")
    return first if first.is_mono else dataclasses.replace(second, file=first.file)


def _parse_stage(words: Sequence[str]) -> Decoded:
    program, *arguments = words
    match os.path.basename(program):
        case "sph2pipe":
            options, (file,) = _take_all_options(arguments, _SPH2PIPE)
            channel = int(options["-c"]) - 1 if "-c" in options else None
            return Decoded(file, channel, is_mono=channel is not None)
        case "flac":
            options, (file,) = _take_all_options(arguments, _FLAC)
            if not (options.keys() & {"-d", "--decode"} and options.keys() & {"-c", "--stdout"}):
                raise ValueError("flac would encode, or write a file.")
            return Decoded(file)
        case "sox":
            return _parse_sox(arguments)
    raise ValueError(f"{program} is no known decoder.")


def _parse_sox(arguments: Sequence[str]) -> Decoded:
    """Parses ``[OPTIONS] FILE [OPTIONS] - [EFFECTS]``; options describe the file after them."""
    _, (file, *rest) = _take_options(arguments, _SOX_INPUT)
    output_options, (output, *rest) = _take_options(rest, _SOX_OUTPUT)
    effects, rest = _take_options(rest, _SOX_EFFECTS)
    if output != _STANDARD_STREAM or rest:
        raise ValueError("sox has another output or effect.")
    decoded = Decoded(file)
    for effect, value in effects.items():  # in their order
        if effect != "rate":
            channel = int(value) - 1 if effect == "remix" else None
            decoded = _chain(decoded, Decoded(_STANDARD_STREAM, channel, is_mono=True))
    is_mixed = bool(output_options.keys() & {"-c", "--channels"})
    return dataclasses.replace(decoded, is_mono=decoded.is_mono or is_mixed)


def _take_all_options(words: Sequence[str], known: _Options) -> tuple[dict[str, str], list[str]]:
    """Is `_take_options` for a program whose options may also follow its file."""
    before, (file, *rest) = _take_options(words, known)
    after, rest = _take_options(rest, known)
    return before | after, [file, *rest]


def _take_options(words: Sequence[str], known: _Options) -> tuple[dict[str, str], list[str]]:
    """Returns the leading options with their values, and the other words.

    Short options may be joined, as in ``-cds`` or ``-c1``. Raises `ValueError` for an unknown or
    repeated option, and for a wrong value.
    """
    options, rest = {}, list(words)
    while rest and (rest[0] in known or re.match("-.", rest[0])):
        name = rest.pop(0)
        if name not in known and name[:2] in known:
            name, joined = name[:2], name[2:]
            rest.insert(0, joined if known[name] else f"-{joined}")
        if name not in known or name in options:
            raise ValueError(f"{name} is unknown or repeated.")
        pattern = known[name]
        options[name] = rest.pop(0) if pattern and rest else ""
        if not re.fullmatch(pattern or "", options[name]):
            raise ValueError(f"{name} has another value.")
    return options, rest
