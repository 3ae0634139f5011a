"""What a release wrote, unpacked anew for each test; paths in it are relative to that folder."""

import re
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from gossamer.speech.training.batch_plan import BatchPlan, Item, PlannedBatch

HERE = Path(__file__).parent
# README.md has the words that release 0.1.0 understood.
RENAMED = {
    "train speech": "train transducer",
    "train language": "train classifier",
    "--data.corpus": "--data",
    "--corpus": "--data",
    "--text": "--data",
    "--from": "--model",
    "--network.quantize": "--quantize",
    "--steps": "--optimizer.steps",
}
# The rows of `recordings.tsv` in the first batches of releases up to 0.11.0.
_TRANSDUCER = [(2, 4, 3, 0), (1, 4, 3, 0), (2, 1, 4, 0), (4, 3, 2, 1), (3, 2, 1, 0), (2, 1, 0, 4)]
_HYBRID = [(2, 4, 3, 0), (1, 2, 4, 3), (2, 1, 4, 3), (1, 4, 3, 0), (3, 4, 2, 1), (4, 2, 1, 0)]
# A resumed run calibrates its frozen layers again, on more batches than it has steps.
_FROZEN = [*_HYBRID, (3, 0, 2, 1), (4, 3, 0, 2), (2, 1, 0, 4), (3, 2, 1, 0)]
_BATCHES = {"speech": _TRANSDUCER, "hybrid": _HYBRID, "frozen": _FROZEN}


@pytest.fixture
def unpack(tmp_path, odd_folder, monkeypatch) -> Callable[..., None]:
    """Unpacks an archive and goes into its folder, whose odd name all commands must bear."""

    def go(name: str, *, odd: bool = True) -> None:
        folder = odd_folder if odd else tmp_path
        with tarfile.open(HERE / f"{name}.tar.xz") as archive:
            archive.extractall(folder, filter="data")
        monkeypatch.chdir(folder)
        monkeypatch.setenv("GOSSAMER_CACHE", "cache")

    return go


@pytest.fixture(scope="session")
def commands() -> dict[str, list[str]]:
    """What README.md trains, by the names of its runs: words without the run folder."""
    text = (HERE / "README.md").read_text(encoding="utf-8").replace("\\\n", " ")
    for earlier, today in RENAMED.items():
        text = text.replace(f" {earlier} ", f" {today} ")
    lines = r"^ *(?:both |stop )?gossamer (train .*) --run runs/(\S+)"
    return {name: words.split() for words, name in re.findall(lines, text, re.MULTILINE)}


@pytest.fixture
def use_released_batches(monkeypatch) -> Callable[[str], None]:
    """Gives a speech run, by its name, the batches that releases up to 0.11.0 gave it.

    Today's epochs are cut differently. With these batches, a resumed run must match stored losses.
    """

    def use(run: str) -> None:
        def plan(_, number):
            released = _BATCHES[run]
            indices = released[number % len(released)]  # The loader reads beyond the last step.
            return PlannedBatch(0, tuple(Item((index,), (), 1.0) for index in indices))

        if run in _BATCHES:
            monkeypatch.setattr(BatchPlan, "__getitem__", plan)

    return use
