"""``gossamer demo``: transcribe, quantize Whisper, and adapt it with gossiping learners."""

import dataclasses
import shlex
import time
from pathlib import Path
from typing import Annotated

from ..core import spellings
from ..core.guards.texts import show
from ..speech.config.whisper import RUNS, WhisperOptimizer, WhisperRun
from . import _fine_tuning, train_hybrid, transcribe
from ._parsing import parse

DESCRIPTION = """Transcribe a bundled recording, quantize Whisper to 4 bits, and fine-tune it on one
speaker's telephone speech with four data-parallel replicas in a gossip ring. Takes three to four
minutes on two cores once Whisper has been downloaded."""

_MODEL = "openai/whisper-tiny"
_PROMPTS = "agent-newlocation", "confbridge-conf-end", "demo-echodone"  # of the test split
# On the held-out prompts of `italian`, this has 97% of the gain of the preset's 80 steps.
_OPTIMIZER = WhisperOptimizer(steps=50, peak_learning_rate=2e-3)
_WHAT_NEXT = """
What to try next:
  gossamer transcribe FILE                    your own recording, by Parakeet (a 2.5 GB download)
  gossamer train parakeet --help              adapt that one to your recordings
  gossamer paper                              test the claims of the ten papers
  python examples/gossip_with_modules.py      gossip in flax and equinox; in a checkout
For your own flax program, the README begins with the lines to change."""


@dataclasses.dataclass(frozen=True)
class _Arguments:
    run: Annotated[Path, spellings.RUN_FOLDER] = Path("runs/adaptation")
    """Output folder for the run and its report."""


def main(words: list[str]) -> int:
    """Runs ``gossamer demo``: transcribes, compares Whisper in 32 and 4 bits, and adapts it.

    `words` are the command-line arguments. Returns the exit status.
    """
    run = parse(_Arguments, words, "demo", DESCRIPTION).run
    show("1. The bundled recognizer transcribes a recording:\n")
    transcribe.main(["--example"])
    from ..speech.hub.whisper_files import open_checkpoint

    show(f"\n2. {_MODEL}, from the Hugging Face hub, in 32 and in 4 bits:\n")
    # Fetch Whisper's files first, to learn whether the demo must do without the hub.
    try:
        checkpoint = open_checkpoint(_MODEL)
        checkpoint.find("model.safetensors")
        checkpoint.find_processor()
    except ValueError:
        show("The hub cannot be reached, so the demo goes on with the bundled recognizer.")
        show("\n3. Four learners adapt it to an English telephone voice:\n")
        train_hybrid.main(["demo", "--run", f"{run}-bundled"])
    else:
        for bits in (32, 4):
            _compare(bits)
        show("3. Four learners on a ring adapt it to an Italian telephone voice:\n")
        _adapt(run)
    show(_WHAT_NEXT)
    return 0


def _choose_config(run: Path) -> WhisperRun:
    """Shortens the preset `demo`, unless the folder holds a run with all of the preset's steps."""
    from ..core.runs import run_folder

    preset = dataclasses.replace(RUNS["demo"], run=run)
    if (run / "config.json").is_file():  # the demo of earlier releases is resumed as it began
        match run_folder.read_config(run):  # which may be any file of the user's
            case {"optimizer": {"steps": steps}} if steps == preset.optimizer.steps:
                return preset
    return dataclasses.replace(preset, optimizer=_OPTIMIZER)


def _adapt(run: Path) -> None:
    """Trains adapters, and scores them on prompts on which no setting was chosen."""
    config = _choose_config(run)
    _fine_tuning.prepare(config)
    from ..speech.jobs import whisper

    command = shlex.join(["gossamer", "demo", "--run", str(run)])
    _fine_tuning.train_and_score(whisper.train, config, command, "italian-long")


def _compare(bits: int) -> None:
    """Shows the size, speed and transcripts of Whisper with weights of the given bits."""
    import jax

    from ..speech import api
    from ..speech.hub.whisper_files import open_checkpoint
    from ..speech.recognizers.whisper import quantized_weights, tokens

    recognizer = api.load(_MODEL, bits=bits, language="en")
    paths = [Path(api.__file__).with_name("prompts") / f"{name}.flac" for name in _PROMPTS]
    texts = [recognizer.transcribe(path).text for path in paths]  # compiles
    start = time.perf_counter()
    for path in paths:
        recognizer.transcribe(path)
    seconds = (time.perf_counter() - start) / len(paths)
    checkpoint = open_checkpoint(_MODEL)
    params = quantized_weights.load(checkpoint, tokens.WhisperTokens(checkpoint), bits)
    size = sum(x.nbytes for x in jax.tree.leaves(params)) / 1e6
    show(f"{bits} bits: {size:.0f} MB, {1000 * seconds:.0f} ms for a recording")
    show("".join(f"  {text}\n" for text in texts))
