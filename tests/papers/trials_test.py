"""A trial is measured once: also after an interruption, but not for other plans or data."""

import runpy
import time

import numpy as np
import pytest

from gossamer.papers import code_digest, origin
from gossamer.papers.trials import Trials, by_key


def test_an_interrupted_study_goes_on_with_what_is_missing_or_damaged(tmp_path):
    trials, measured = Trials(tmp_path).of("study", "plan"), []

    def square(x):
        measured.append(x)
        if measured == [0, 1, 2]:
            raise KeyboardInterrupt
        return {"square": np.float32(x * x)}

    cases = [(x,) for x in range(4)]
    with pytest.raises(KeyboardInterrupt):
        trials.each("squares", square, cases)
    assert trials.each("squares", square, cases) == [{"square": x * x} for x in range(4)]
    assert measured == [0, 1, 2, 2, 3]
    next(trials.folder.glob("*.json")).write_text("{")
    assert trials.each("squares", square, cases) == [{"square": x * x} for x in range(4)]
    assert len(measured) == 6


def test_an_accelerator_measures_the_missing_runs_of_a_setting_together(
    tmp_path, map_as_on_an_accelerator
):
    trials, calls = Trials(tmp_path), []

    def power(exponent, numbers):
        calls.append((exponent, numbers))
        return (number**exponent for number in numbers)

    assert trials.each_mapped("powers", power, [(2, 1), (2, 3)]) == [1, 9]
    map_as_on_an_accelerator()
    cases = [(exponent, number) for exponent in (2, 3) for number in (1, 2, 3, 4)]
    assert trials.each_mapped("powers", power, cases) == [1, 4, 9, 16, 1, 8, 27, 64]
    assert calls == [(2, [1]), (2, [3]), (2, [2, 4]), (3, [1, 2, 3, 4])]


def test_other_plans_data_and_functions_find_no_result(tmp_path):
    def ask(answer, plan="plan", data=1.0, doing="first"):
        trials = Trials(tmp_path).of("study", plan, [np.array([data])])
        return trials.each(doing, lambda: answer, [()])[0]

    assert [ask(0), ask(1), ask(2, plan="other"), ask(3, data=2.0), ask(4, doing="second")] == [
        *(0, 0, 2, 3, 4)
    ]


def test_another_seed_shares_neither_results_nor_seeds(tmp_path):
    def seeds_of(run):
        study = Trials(tmp_path, run).of("study", "plan")
        return study.each("seeds", lambda: list(study.seeds(3)), [()])[0]

    assert (seeds_of(0), seeds_of(1)) == ([0, 1, 2], [1000, 1001, 1002])


def test_what_other_code_measured_is_measured_again(tmp_path, monkeypatch):
    trials = Trials(tmp_path / "trials")
    assert not trials.are_outdated()
    assert trials.of("study", "plan").each("one", lambda: 1, [()]) == [1]
    assert not trials.are_outdated()
    monkeypatch.setattr(code_digest, "of_package", lambda: "edited")
    assert trials.are_outdated()
    assert trials.of("study", "plan").each("one", lambda: 2, [()]) == [2]


def test_a_run_that_moves_to_another_machine_names_both(tmp_path, monkeypatch):
    def run_on(processor, repetitions):
        monkeypatch.setattr(origin, "of_this_process", lambda: {"processor": processor})
        trials = Trials(tmp_path)
        trials.of("study", "plan").each("seeds", lambda seed: seed, zip(range(repetitions)))
        return [(x["processor"], x["trials"]) for x in trials.origins()]

    assert run_on("first", 2) == [("first", 2)]
    assert run_on("second", 5) == [("first", 2), ("second", 3)]
    assert run_on("third", 1) == [("first", 1)]


def test_an_edited_copy_of_a_script_measures_again(tmp_path):
    script, study = tmp_path / "mine.py", Trials(tmp_path).of("study", "plan")
    for rows in 32, 64:
        script.write_text(f"def measure(): return {rows}")
        assert study.each("rows", runpy.run_path(str(script))["measure"], [()]) == [rows]


def test_repetitions_become_lists_at_any_depth():
    folds = [{"test": 1, "naive": {"curve": [2, 3]}}, {"test": 4, "naive": {"curve": [5, 6]}}]
    assert by_key(folds) == {"test": [1, 4], "naive": {"curve": [[2, 3], [5, 6]]}}


def test_arrays_come_back_as_they_were_made(tmp_path):
    tree = {"layer": {"kernel": np.arange(6.0).reshape(2, 3).T}, "seconds": np.array(0.5)}
    made = Trials(tmp_path).arrays("weights", lambda: tree)
    found = Trials(tmp_path).arrays("weights", lambda: pytest.fail("it is made again"))
    np.testing.assert_equal((made, found), (tree, tree))


def test_a_trials_clock_runs_until_its_arrays_are_computed(tmp_path, monkeypatch):
    clock = [0.0]

    class Pending(float):
        def block_until_ready(self):
            clock[0] += 7
            return self

    monkeypatch.setattr(time, "process_time", lambda: clock[0])
    trials = Trials(tmp_path)
    assert trials.each("sums", lambda: {"sum": Pending(3)}, [()]) == [{"sum": 3}]
    assert trials.origins()[0]["cpu_seconds"] == 7
