"""The benchmark of the loaders counts what it says, and the manual shows its stored figures."""

import dataclasses
from pathlib import Path

import pytest

pytestmark = [pytest.mark.checkout, pytest.mark.slow]
PAGE = Path(__file__).parents[3] / "docs/experiments/performance.md"


def test_the_page_has_the_stored_table():
    from gossamer.benchmarks.speech import loaders  # a wheel has no benchmarks

    assert loaders.format_table(loaders.read_stored()) in PAGE.read_text(encoding="utf-8")


def test_batches_of_one_recording_have_no_padding_and_share_no_long_row(tmp_path):
    from gossamer.benchmarks.speech import loaders

    def plan_single_rows(_name, seconds, _batch_seconds):
        return [[row] for row in range(len(seconds))]

    size = dataclasses.replace(loaders.SIZES["small"], recordings=40, batch_size=2)
    padding = loaders.measure_padding(size, tmp_path, plan_single_rows)
    assert padding["lhotse"] == pytest.approx(1)
    assert 1 < padding["long run"] <= padding["gossamer"]
    growth = loaders.measure_outliers(size, tmp_path, plan_single_rows)
    assert growth["lhotse, recording"] == growth["lhotse, text"] == 1
