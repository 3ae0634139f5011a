"""``gossamer quickstart``: train one network in four ways, and transcribe a recording."""

import dataclasses
import shlex
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from ..core import spellings
from ..core.files import locks, own_files, whole_file
from ..core.guards import extras
from ..core.guards.texts import show
from ..core.runs.progress import Amount
from ._parsing import parse

if TYPE_CHECKING:
    from ._quickstart.training import Method, Result

DESCRIPTION = """Train an image classifier on four simulated nodes with dense all-reduce, ScaleCom,
gossip, and DiLoCo with 4-bit quantization-aware training (QAT). Compare accuracy, traffic and model
size. With the extra `speech`, then transcribe a recording. It downloads nothing, and takes about a
minute on two cores.

examples:
  gossamer quickstart
  gossamer quickstart --run runs/first"""

_PAGE = "report.html"
_RECORDING = Path(__file__).parents[1] / "speech/prompts/agent-pass.flac"
_LOG_LINES = 3  # of each training
_WHAT_NEXT = """
What to try next:
  gossamer demo     quantize Whisper and fine-tune it with gossip (downloads it; takes minutes)
  gossamer paper    test the claims of the ten papers"""


@dataclasses.dataclass(frozen=True)
class _Arguments:
    run: Annotated[Path, spellings.RUN_FOLDER] = Path("runs/quickstart")
    """Folder for the report and the weights."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


def main(words: list[str]) -> int:
    """Runs ``gossamer quickstart`` with the words after it; returns the exit status."""
    arguments = parse(_Arguments, words, "quickstart", DESCRIPTION)
    folder = arguments.run
    if folder.exists() and not folder.is_dir():
        raise ValueError(f"{folder} is a file; give `--run` a folder for the results.")
    from ._quickstart import report, training

    show(f"1. Training an image classifier (Fashion-MNIST), {training.describe_devices()}:\n")
    methods = training.list_methods()
    outputs = [folder / name for name in (_PAGE, *map(training.name_file, methods))]
    with (
        locks.sole_writer(folder),
        own_files.protect(outputs, overwrite=arguments.overwrite),
        tempfile.TemporaryDirectory() as drafts,
    ):
        results = [_train(method, Path(drafts)) for method in methods]
        show(f"\n{report.for_terminal(results)}")

        show("\n2. Transcribing a recording with the bundled 4-bit RNN-T:\n")
        try:
            transcript = _transcribe()
            show(transcript)
        except extras.MissingExtraError as error:
            transcript = None
            show(f"Skipped, since {error}")

        page = report.render(results, transcript, shlex.join(["gossamer", "quickstart", *words]))
        for result in results:
            whole_file.write_bytes(folder / result.file.name, result.file.read_bytes())
        whole_file.write_text(folder / _PAGE, page)
    show(f"\nReport:          {folder / _PAGE}\nTraining script: {training.__file__}")
    show(_WHAT_NEXT)
    return 0


def _train(method: "Method", folder: Path) -> "Result":
    """Trains by one method, with its progress on standard error."""
    from ._quickstart import training

    show(f"{method.name}: compiling, and then training", file=sys.stderr)
    with Amount(training.STEPS, "steps", lines=_LOG_LINES) as amount:

        def on_score(score: training.Score) -> None:
            amount.report(score.step, f"validation accuracy {score.accuracy:.1%}")

        return training.run(method, folder, on_score)


def _transcribe() -> str:
    from ..speech import api
    from ..speech.config import bundled

    return api.load(bundled.ENGLISH).transcribe(_RECORDING).text
