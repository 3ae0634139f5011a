"""``gossamer train speech PRESET``: train a transducer in a resumable run folder."""

import dataclasses
import shlex
import sys
from pathlib import Path

import tyro

from ..core.guards.texts import show
from ..speech.config.presets import CONFIGS
from ..speech.config.run import SpeechConfig
from . import train

DESCRIPTION = """Train a transducer, evaluate it on held-out recordings and write a report.
The same command resumes an interrupted run.

examples:
  gossamer train speech demo
  gossamer train speech small --run runs/mine --optimizer.peak-learning-rate 1e-3
  gossamer train speech small --data.corpus my/manifest.tsv --learners.number 8"""


@dataclasses.dataclass(frozen=True)
class Arguments(SpeechConfig):
    """A speech training run and where it goes."""

    run: Path | None = None
    """Run folder; `runs/PRESET` by default."""


def main(words: list[str]) -> int:
    """Runs ``gossamer train speech`` with the words after it; returns the exit status."""
    presets = {
        name: (preset.description, Arguments(**_fields(preset.config)))
        for name, preset in CONFIGS.items()
    }
    chosen = tyro.extras.overridable_config_cli(
        presets, prog="gossamer train speech", description=DESCRIPTION, args=words
    )
    config = SpeechConfig(**{name: getattr(chosen, name) for name in _fields(SpeechConfig())})
    folder = chosen.run or Path("runs") / words[0]
    train.offer_devices(config)
    from ..core import processes
    from ..speech.jobs import transducer  # after parsing, for quick help and usage errors

    transducer.train(config, folder, command=shlex.join(["gossamer", "train", "speech", *words]))
    if processes.is_first():
        show(f"Packed model: {folder / transducer.PACKED}", file=sys.stderr)
    return 0


def _fields(config: SpeechConfig) -> dict:
    return {field.name: getattr(config, field.name) for field in dataclasses.fields(config)}
