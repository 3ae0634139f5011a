"""The manual's recipe for `pmap` with a loss scale survives an overflow on one replica."""

import re
from pathlib import Path

import jax
import numpy as np
import pytest

import gossamer

PAGE = Path(__file__).parents[3] / "docs/trainers.md"
ROUND = 14


@pytest.mark.release
@pytest.mark.checkout
def test_replicas_stay_in_step_when_one_overflows():
    (source,) = re.findall(r"^```python\n(.*?)^```", PAGE.read_text("utf-8"), re.M | re.S)
    recipe = {"__name__": "example"}
    exec(source, recipe)
    step, state, *batch = (recipe[name] for name in ("step", "state", "images", "labels"))
    scales = state.loss_scale.scale * np.float32([1, 2**20])
    state = state.replace(loss_scale=state.loss_scale.replace(scale=scales))

    state, first_losses = step(state, *batch)
    assert np.array_equal(state.loss_scale.scale, scales * np.float32([1, 0.5]))
    # Checked before the next synchronization, at which unequal counts would hang.
    assert state.opt_state.step.tolist() == [ROUND + 1] * 2
    for _ in range(3 * ROUND - 1):
        state, losses = jax.block_until_ready(step(state, *batch))
    assert all(np.isfinite(x).all() for x in jax.tree.leaves((state.params, state.batch_stats)))
    assert np.all(np.asarray(losses) < np.asarray(first_losses))
    np.testing.assert_array_equal(*np.asarray(state.opt_state.anchor["head"]["kernel"]))
    assert max(x.times for x in gossamer.measure_traffic(step, state, *batch).messages) < 1
