"""A study of image classifiers by the release counts as finished and gives the same table."""

from pathlib import Path

from gossamer.vision import study as study
from gossamer.vision import study_results as study_results
from gossamer.vision.study_config import StudyConfig


def test_table(unpack):
    unpack("study")
    grid = StudyConfig(
        networks=("mobilenet",),
        methods=("ssgd",),
        batches=(16,),
        epochs=0.02,
        width=0.01,
        learners=2,
    )
    rows = study.finished(grid, "runs/study")
    assert len(rows) == 1
    table = Path("runs/study/table.txt").read_text(encoding="utf-8")
    assert table.startswith(study_results.table(rows, num_classes=10))
