"""Resumable execution of the large-batch study.

Each run has its own folder, which also records divergence.  Processes share a grid by `part`.
"""

import functools
from collections.abc import Iterator
from pathlib import Path

from ..core import processes
from ..core.files import whole_file
from ..core.guards.texts import show
from ..core.training import runner
from . import experiment, study_results
from .data import open_data
from .models.catalog import CATALOG
from .stored_config import upgrade_config
from .study_config import METHODS, Run, StudyConfig
from .study_results import Row, read_result

DIVERGED = "diverged.txt"


def run(study: StudyConfig, folder: str | Path, *, part: tuple[int, int] = (1, 1)) -> Iterator[Row]:
    """Runs what is not finished yet, and yields every result of this part of the grid.

    Args:
        study: the grid.
        folder: where the folders of the runs go.
        part: (k, n) for the k-th of n processes that share the grid, from 1.
    """
    study.check()
    index, total = part
    if not 1 <= index <= total:
        raise ValueError(f"`part` must be K of N with 1 <= K <= N, got {index} of {total}.")
    images = functools.cache(functools.partial(open_data, study.data))
    for setting in study.runs()[index - 1 :: total]:
        where = Path(folder) / setting.name
        options = experiment.as_recorded(setting.config, where).data
        decoding = {"rules": options.image_rules, "pixel_bits": options.pixel_bits}
        if not _is_finished(setting, where):
            if processes.is_first():
                show(f"\n{where}")
            try:
                experiment.train(setting.config, where, data=images(**decoding))
            except FloatingPointError as error:
                if processes.is_first():
                    whole_file.write_text(where / DIVERGED, f"{error}\n")
                processes.wait("the run diverged")
        if study.slices and processes.is_first() and (where / experiment.RESULT).exists():
            study_results.measure(where, experiment.PACKED, images(**decoding))
        yield _row(setting, where)


def finished(study: StudyConfig, folder: str | Path) -> list[Row]:
    """The finished runs of a grid, over all its parts."""
    places = [(setting, Path(folder) / setting.name) for setting in study.runs()]
    return [_row(setting, where) for setting, where in places if _is_finished(setting, where)]


def num_classes(study: StudyConfig) -> int:
    """Classes of a study's data."""
    return _count_classes(study.data)


@functools.cache
def _count_classes(data: str) -> int:
    known = {"fashion": 10, "cifar10": 10, "imagenet2012": 1000}  # without a download
    return known.get(data) or len(open_data(data).class_names)


def _is_finished(setting: Run, where: Path) -> bool:
    """Whether a run has ended, well or not; the folder of another one is refused."""
    if not ((where / experiment.RESULT).exists() or (where / DIVERGED).exists()):
        return False
    runner.check_run(experiment.as_recorded(setting.config, where), where, upgrade=upgrade_config)
    return True


def _row(setting: Run, where: Path) -> Row:
    config = setting.config
    return Row(
        CATALOG[setting.network].title,
        config.data.batch_size,
        config.optimizer.learning_rate,
        METHODS[setting.method].title,
        setting.seed,
        read_result(where),
    )
