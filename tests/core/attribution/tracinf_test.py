"""TracInF and its variants, against the closed-form gradients of least squares."""

import numpy as np
import pytest

from gossamer.core.attribution import Blocks, stepped_variants, tracin_f

ROWS = np.float32([[1, 0, 2], [0, 1, -1], [1, 1, 0], [2, -1, 1]])  # two inputs and a target each


def loss(weights, row):
    return (row[:2] @ weights - row[2]) ** 2 / 2


def gradients(weights):
    return (ROWS[:, :2] @ weights - ROWS[:, 2])[:, None] * ROWS[:, :2]


def test_scores_average_over_single_steps_from_the_final_weights(tmp_path):
    final = np.float32([0.5, -0.25])
    variants = stepped_variants(loss, final, ROWS[:2], step_size=0.5)
    expected_variants = final - 0.5 * gradients(final)[:2]
    np.testing.assert_allclose(variants, expected_variants, rtol=1e-6)

    found = tracin_f(loss, variants, ROWS[:3], ROWS[3:], blocks=Blocks(2, journal=tmp_path))
    products = [g[3:] @ g[:3].T for g in map(gradients, expected_variants)]
    np.testing.assert_allclose(found, np.mean(products, axis=0), rtol=1e-6)
    assert {path.name for path in tmp_path.iterdir()} == {"0001", "0002"}


def test_bad_input_is_refused():
    with pytest.raises(ValueError, match=r"`variants` must hold .* `stepped_variants`"):
        tracin_f(loss, [], ROWS, ROWS)
    with pytest.raises(ValueError, match="`step_size` must be above 0"):
        stepped_variants(loss, np.zeros(2), ROWS, step_size=0.0)
