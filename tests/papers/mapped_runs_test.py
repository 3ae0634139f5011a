"""Mapped runs give the results of single ones, in groups that fit the devices."""

import jax
import numpy as np
import pytest

from gossamer.papers import mapped_runs

DATA = np.arange(4, dtype=np.float32)


def scale(run, data, *, power):
    return {"sum": run[0] * (data**power).sum()}


def make_runs(number):
    return (np.full(1000, x, np.float32) for x in range(number))  # 4 kB each


def test_a_cpu_reads_and_takes_one_run_at_a_time():
    runs = make_runs(3)
    assert next(mapped_runs.map_runs(scale, runs, DATA, power=2)) == {"sum": 0}
    assert len(list(runs)) == 2
    assert list(mapped_runs.map_runs(scale, [], DATA, power=2)) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("device_bytes", "sizes"),
    [(1e9, [32]), (17e3, [16, 4]), (100, [8, 8, 4])],  # all runs, two and one for a device
)
def test_accelerators_share_groups_that_fit_half_their_memory(
    device_bytes, sizes, map_as_on_an_accelerator, monkeypatch
):
    run_many, found_sizes = mapped_runs._run_many, []

    def record(program, runs, shared):
        found_sizes.append(len(runs))
        results = run_many(program, runs, shared)
        assert len(results["sum"].devices()) == min(len(runs), jax.device_count())
        return results

    map_as_on_an_accelerator(device_bytes)
    monkeypatch.setattr(mapped_runs, "_run_many", record)
    results = mapped_runs.map_runs(scale, make_runs(19), DATA, power=2)
    assert [float(x["sum"]) for x in results] == [14.0 * x for x in range(19)]
    assert found_sizes == sizes
