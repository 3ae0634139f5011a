"""Interrupted 4-bit runs of a release resume with the losses that the release went on to."""

import json
from pathlib import Path

import pytest

from gossamer.core.runs import metrics

from . import four_bit_runs


@pytest.mark.filterwarnings("ignore:the run in .* continues under other versions")
@pytest.mark.release
@pytest.mark.parametrize("name", four_bit_runs.COMMANDS)
def test_a_run_resumes_with_its_stored_losses(name, unpack, use_released_batches):
    use_released_batches(name)
    unpack("four-bit-runs-0.11.0")
    folder = Path(f"runs/{name}4-stopped")
    log = next(folder.rglob("metrics.jsonl"))
    first_step = metrics.read_log(log)[0]

    assert four_bit_runs.train(name, folder) == 0
    assert metrics.read_log(log)[0] == first_step  # with its time, so it was not taken again
    expected = json.loads(Path("losses.json").read_bytes())[name]
    assert len(expected) == four_bit_runs.STEPS
    # On another processor, a few activations may get the next code. Those of the image network
    # then change its batch statistics, and through them many more codes.
    tolerance = 0.01 if name == "vision" else 1e-3
    assert four_bit_runs.read_losses(folder) == pytest.approx(expected, rel=tolerance)
