"""``gossamer train transducer PRESET``: train a transducer in a resumable run folder."""

import dataclasses
import shlex
import sys
import textwrap
from pathlib import Path
from typing import Annotated

from ..core import spellings
from ..core.guards.texts import show
from ..speech.config.presets import CONFIGS
from ..speech.config.run import SpeechConfig
from . import train
from ._parsing import parse

DESCRIPTION = """Train a transducer (RNN-T), evaluate it on held-out recordings and write a report.
Rerun the same command to resume an interrupted run.

examples:
  gossamer train transducer demo
  gossamer train transducer small --run runs/mine --optimizer.learning-rate 1e-3
  gossamer train transducer small --data my/manifest.tsv --learners 8"""

_SHOWN_PRESET = "small"
_NO_PRESET = f"The defaults above are for `{_SHOWN_PRESET}`. Use `PRESET --help` for other presets."


@dataclasses.dataclass(frozen=True)
class Arguments(SpeechConfig):
    """A speech training run and where it goes."""

    run: Annotated[Path | None, spellings.RUN_FOLDER] = None
    """Run folder. Defaults to `runs/PRESET`."""


def main(words: list[str]) -> int:
    """Runs ``gossamer train transducer`` with the words after it; returns the exit status."""
    command = shlex.join(["gossamer", "train", "transducer", *words])
    has_name = bool(words) and not words[0].startswith("-")
    preset = _find_preset(words[0]) if has_name else None
    chosen = _parse(preset, words[1:] if has_name else words)  # first, since it answers `--help`
    if preset is None:
        fault = f"no preset {words[0]!r}" if has_name else "no preset is named"
        raise ValueError(f"{fault}; after `train transducer`, give one of {', '.join(CONFIGS)}.")
    config = SpeechConfig(**{name: getattr(chosen, name) for name in _fields(SpeechConfig())})
    folder = chosen.run or Path("runs") / words[0]
    train.offer_devices(config)
    from ..core import processes
    from ..speech.jobs import transducer  # after parsing, for quick help and usage errors

    transducer.train(config, folder, command=command)
    if processes.is_first():
        show(f"Packed model: {folder / transducer.PACKED}", file=sys.stderr)
    return 0


def _find_preset(word: str) -> str | None:
    """Finds the preset that a word names, with hyphens or with underscores."""
    return {name.replace("_", "-"): name for name in CONFIGS}.get(word.replace("_", "-"))


def _parse(preset: str | None, words: list[str]) -> Arguments:
    """Parses the options of a preset; without one, the help lists all presets."""
    if preset is None:
        command = "train transducer PRESET"
        description = f"{DESCRIPTION}\n\n{_list_presets()}\n\n{_NO_PRESET}"
    else:
        command = f"train transducer {preset}"
        description = f"{CONFIGS[preset].description}\n\n{DESCRIPTION}"
    defaults = Arguments(**_fields(CONFIGS[preset or _SHOWN_PRESET].config))
    common = train.list_common("transducer")
    return parse(Arguments, words, command, description, common=common, defaults=defaults)


def _list_presets() -> str:
    """Lists the presets in two columns, under a heading."""
    width = max(map(len, CONFIGS)) + 2
    rows = [f"  {name:<{width}}{preset.description}" for name, preset in CONFIGS.items()]
    wrapped = (textwrap.fill(row, width=98, subsequent_indent=" " * (2 + width)) for row in rows)
    return "\n".join(["presets:", *wrapped])


def _fields(config: SpeechConfig) -> dict:
    return {field.name: getattr(config, field.name) for field in dataclasses.fields(config)}
