"""``gossamer bench study``: the large-batch study of image classifiers."""

import dataclasses
from pathlib import Path
from typing import Annotated

from ..core import spellings
from ..core.files import own_files
from ..core.guards.texts import show
from ..vision.study_config import StudyConfig
from ._parsing import parse
from .train_vision import offer_devices

DESCRIPTION = """Compare distributed training methods at several batch sizes, then write a results
table and plots. Rerun the same command to resume an interrupted study. Use --part to split the
study across processes.

examples:
  gossamer bench study                                 ten networks on the bundled images
  gossamer bench study --networks resnet18 --methods ssgd dpsgd scalecom --seeds 0 1 2
  gossamer bench study --networks vgg19 --rates 1 2 4 --diagnose --slices
  gossamer bench study --data my/images --width 1 --batch-size 128 --steps 10000
  gossamer bench study --part 1 8                      one of eight processes
  gossamer bench study --table-only                    only the table of finished runs"""
_COMMON = ("--data", "--networks", "--methods", "--batches", "--seeds", "--run")
_OUTPUTS = "table.txt", "accuracy.png", "learning_rates.png", "slices.png"


@dataclasses.dataclass(frozen=True)
class Arguments(StudyConfig):
    """Study execution and output."""

    run: Annotated[Path, spellings.RUN_FOLDER] = Path("runs/study")
    """Output folder for the runs, the results table and the plots."""
    part: tuple[int, int] = (1, 1)
    """K N: split the grid of runs into N parts and run only part K. The results table includes all
    finished runs."""
    table_only: bool = False
    """Skip training, and only write the table and plots for finished runs."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


def main(words: list[str]) -> int:
    """Runs ``gossamer bench study`` with the words after it; returns the exit status.

    It trains a grid of image classifiers, and prints the table that compares them.
    """
    arguments = parse(Arguments, words, "bench study", DESCRIPTION, common=_COMMON)
    # The study is the arguments without those that only steer this command.
    names = [field.name for field in dataclasses.fields(StudyConfig)]
    study = StudyConfig(**{name: getattr(arguments, name) for name in names})
    study.check()
    offer_devices(study.runs()[0].config)
    from ..core import processes
    from ..vision import study as studies

    outputs = [arguments.run / name for name in _OUTPUTS]
    with own_files.protect(outputs, overwrite=arguments.overwrite):
        if not arguments.table_only:
            # The table and plots are rewritten as the study goes on, by one process of several.
            for _ in studies.run(study, arguments.run, part=arguments.part):
                if processes.is_first():
                    _report(study, arguments.run)
        if processes.is_first():
            show(f"\n{_report(study, arguments.run)}")
    return 0


def _report(study: StudyConfig, folder: Path) -> str:
    """Writes the table and the plots of what is finished, and returns the table."""
    from ..core.files import whole_file
    from ..vision import study as studies
    from ..vision import study_results

    rows = studies.finished(study, folder)
    if not rows:
        return f"Nothing is finished in {folder}."
    num_classes = studies.num_classes(study)
    lines = [
        study_results.table(rows, num_classes),
        "",
        "training loss (median of seeds), accuracy, converged/seeds",
        *_comparisons(rows, num_classes),
    ]
    text = "\n".join(lines)
    whole_file.write_text(folder / "table.txt", f"{text}\n")
    study_results.draw(rows, num_classes, folder / "accuracy.png")
    study_results.draw_rates(rows, folder / "learning_rates.png")
    study_results.draw_slices(rows, folder / "slices.png")
    return text


def _comparisons(rows: list, num_classes: int) -> list[str]:
    """Compares each method with synchronous SGD in a line, if the study has that."""
    from ..vision import study_results

    methods = list(dict.fromkeys(row.method for row in rows))
    if "SSGD" not in methods:
        return []
    return [
        study_results.compare(rows, num_classes, method, "SSGD")
        for method in methods
        if method != "SSGD"
    ]
