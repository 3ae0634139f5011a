"""Edited policies, users' own transducers and an interrupted hybrid of 0.12.0 still work."""

import json
from pathlib import Path

import pytest

from gossamer.core.runs import metrics

from . import edited_models, write_archive


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")  # untrained models reach the limit on labels
@pytest.mark.parametrize("name", edited_models.MODELS)
def test_a_saved_model_transcribes_the_same(name, unpack):
    unpack("edited-models-0.12.0")
    expected = json.loads(Path("expected.json").read_bytes())[name]
    texts, scores = zip(*edited_models.transcribe(name), strict=True)
    expected_texts, expected_scores = zip(*expected, strict=True)
    assert texts == expected_texts
    assert scores == pytest.approx(expected_scores, rel=1e-4)  # sums over some dozen frames


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:the run in .* continues under other versions")
def test_an_interrupted_hybrid_goes_on_from_its_checkpoint(unpack):
    unpack("edited-models-0.12.0")
    folder = Path("runs/hybrid-stopped")
    (first_step,) = metrics.read_log(folder / "stages/0")
    write_archive.train("hybrid", str(folder))
    log = metrics.read_log(folder / "stages/0")
    assert log[0] == first_step  # with its time, so it was not taken again
    assert log[-1]["step"] == 2
