"""The benchmark's loss is the KL divergence, its baseline has two bits, and its search is fair."""

import runpy
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
import scipy.special

import gossamer
from gossamer.benchmarks._harness import cached_teacher, qat_methods

from ...arrays import draw

ROOT = Path(__file__).parents[3]
SCRIPT = ROOT / "benchmarks/quantization/qat_or_calibration.py"

pytestmark = pytest.mark.checkout


@pytest.mark.slow
def test_the_divergence_and_its_gradient_are_those_of_full_logits():
    generator = np.random.default_rng(0)
    weight = generator.normal(size=(1200, 8)) + 100  # three chunks, and a large mean row
    teacher, student = generator.normal(size=(2, 5, 8))
    p, q = (scipy.special.softmax(hidden @ weight.T, axis=-1) for hidden in (teacher, student))

    chunks = cached_teacher.split_output_layer(weight)
    targets = cached_teacher.make_targets(chunks, teacher)
    value, gradient = jax.value_and_grad(cached_teacher.divergence, 2)(chunks, targets, student)

    # Sums of 1,200 terms in float32, of logits up to 15.
    assert value == pytest.approx(scipy.special.rel_entr(p, q).sum(-1).mean(), rel=1e-5)
    np.testing.assert_allclose(gradient, (q - p) @ weight / len(p), atol=1e-5)


@pytest.mark.release
def test_calibration_has_four_levels_only_on_the_two_bit_grid():
    def list_levels():
        options = {"mixed": False, "compare": False, "show_progress": False}
        params, batches = {"w": draw(32, 32)}, [draw(64, 32, seed=1)] * 2
        small = gossamer.quantize_pretrained(lambda w, x: x @ w["w"], params, batches, **options)
        packed = small.params["w"].codes.codes
        return np.unique(packed.astype(np.int32) // packed.unpack_steps()).tolist()

    with qat_methods._two_bit_grid():
        assert list_levels() == [-2, -1, 0, 1]
    assert list_levels() == [*range(-8, 8)]


@pytest.mark.parametrize("start", [1e-5, 1e-3])
def test_the_search_walks_to_the_best_rate_that_does_not_diverge(start):
    search_rate = runpy.run_path(str(SCRIPT))["search_rate"]
    assert search_rate(lambda rate: np.nan if rate >= 1e-3 else -rate, start) == 3e-4


def test_the_manual_shows_the_stored_results(monkeypatch, capsys):
    options = ["english-books.txt.xz", "--stored", "--results", str(SCRIPT.with_suffix(".json"))]
    monkeypatch.setattr(sys, "argv", [SCRIPT.name, *options])
    runpy.run_path(str(SCRIPT))["main"]()
    rows = [line.strip("| ").split(" | ") for line in capsys.readouterr().out.splitlines()[2:]]

    page = (ROOT / "docs/experiments/quantization.md").read_text(encoding="utf-8").replace("**", "")
    section = page.partition("## QAT against calibration")[2].partition("\n## ")[0]
    assert len(rows) == 16
    for setting, method, _, *texts in rows:
        digits = 2 if setting == "w2" else 3
        means = [f"{float(text.split()[0]):.{digits}f}" for text in texts]
        assert f"| {' / '.join(means)} |" in section, (setting, method)
