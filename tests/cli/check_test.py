import json
import warnings
from pathlib import Path

import jax
import numpy as np
import pytest

from gossamer.cli._devices import catalog, comparison
from gossamer.cli._devices.check import Check, Trial
from gossamer.cli.main import main
from gossamer.core.guards import installation

from ._devices import stand_ins


@pytest.fixture(autouse=True)
def second_device(monkeypatch, tmp_path):
    """The second of the CPU's devices stands for the accelerator."""
    first, second = jax.devices()[:2]
    monkeypatch.setattr(comparison, "find_devices", lambda: ([second], [first]))
    monkeypatch.chdir(tmp_path)
    return second


@pytest.fixture
def offer(monkeypatch, second_device):
    """Replaces the checks by ones that give 1 on the CPU, and call a function on the device."""

    def make_check(on_device):
        def run(devices):
            value = on_device() if devices == [second_device] else 1.0
            results = jax.device_put({"right": np.float32(1), "value": value})
            return Trial(results, lambda: None)

        return Check(run, 0.01)

    def offer(**functions):
        checks = {name: make_check(function) for name, function in functions.items()}
        monkeypatch.setattr(catalog, "CHECKS", checks)

    return offer


def read_report():
    return json.loads(Path("gossamer-check.json").read_text(), parse_constant=pytest.fail)


@pytest.mark.parametrize(("value", "status"), [(1.009, 0), (1.011, 1), (np.nan, 1), (np.inf, 1)])
def test_the_verdict_follows_the_tolerance(value, status, offer, capsys):
    offer(mine=lambda: value)
    assert main(["check"]) == status
    verdict = read_report()["verdict"]
    assert verdict in capsys.readouterr().out
    assert ("FAILED on cpu: mine" if status else "no GPU or TPU") in verdict


@pytest.mark.filterwarnings("default")
def test_texts_of_errors_and_warnings_are_shown_but_not_stored(offer, capsys):
    def fail():
        warnings.warn("on the host of alice", stacklevel=1)
        raise RuntimeError("INTERNAL: cannot run /home/alice/ptxas")

    offer(first=fail, second=lambda: 1.0)
    assert main(["check"]) == 1
    assert all("alice" in text for text in capsys.readouterr())
    first, second = read_report()["checks"].values()
    assert (first["error"], first["warnings"]) == ("RuntimeError INTERNAL", ["UserWarning"])
    assert {place.rpartition("/")[0] for place in first["places"]} == {"cli", "cli/_devices"}
    assert "alice" not in str(read_report())
    assert second["outcome"] == "passed"


def test_a_result_from_another_device_is_no_pass(offer):
    offer(mine=lambda: jax.device_put(1.0, jax.devices()[0]))
    assert main(["check"]) == 1


def test_a_check_that_ends_the_process_is_named(offer):
    def interrupt():
        raise KeyboardInterrupt

    offer(first=lambda: 1.0, second=interrupt)
    assert main(["check"]) == 130
    assert (read_report()["verdict"], *read_report()["checks"]) == ("Stopped in second.", "first")


def test_a_stale_plugin_fails_although_the_cpu_takes_over(offer, monkeypatch):
    offer(mine=lambda: 1.0)
    monkeypatch.setattr(installation, "find_faults", lambda: ["The plugin is old."])
    assert main(["check"]) == 1
    assert read_report()["verdict"] == "FAILED: The plugin is old."


@pytest.mark.parametrize(
    ("words", "message"),
    [(["muon"], "choose from muloco"), (["--output", "a/b"], "no such folder")],
)
def test_bad_input_writes_nothing(words, message, capsys, tmp_path):
    assert main(["check", *words]) == 2
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.release
def test_a_real_program_fails_on_a_device_that_computes_wrongly(second_device, monkeypatch):
    assert main(["check", "packed_1_row"]) == 0
    run_on = comparison.run_on

    def run_wrongly(devices, check):
        if devices != [second_device]:
            return run_on(devices, check)
        with stand_ins.computing_wrongly():
            return run_on(devices, check)

    monkeypatch.setattr(comparison, "run_on", run_wrongly)
    assert main(["check", "packed_1_row"]) == 1
    assert read_report()["checks"]["packed_1_row"]["outcome"] == "wrong"
