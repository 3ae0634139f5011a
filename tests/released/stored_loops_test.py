"""Folders that `Checkpointer` and `fit` of a release wrote resume with the same results."""

import jax
import numpy as np
import pytest

from . import stored_loops
from .user_programs_test import ANOTHER_CODE


@pytest.fixture(autouse=True, params=["0.8.0", "0.9.0", "0.10.0"])
def folders(request, unpack):
    unpack(f"loops-{request.param}", odd=False)


@pytest.mark.sampled(1, 3)
@pytest.mark.parametrize("num_nodes", [2, 1])
@pytest.mark.parametrize(("name", "saved_step"), stored_loops.SAVED_STEPS.items())
def test_checkpointer_resumes_a_folder_of_two_processes(name, saved_step, num_nodes):
    expected = np.load(f"loops/{name}.npz")
    with expected:
        saved_weights, later_weights = expected["saved"], expected["later"]

    first_step, state = stored_loops.train(name, num_nodes, saved_step)
    assert (first_step, state["position"], state["loss"]) == (saved_step,) * 2 + (saved_step + 0.5,)
    assert state["counts"].tolist() == [saved_step] * 3
    assert state["key"] == jax.random.key(2)
    np.testing.assert_allclose(stored_loops.mean_weights(state), saved_weights, atol=1e-6)

    _, state = stored_loops.train(name, num_nodes, saved_step + stored_loops.LATER_STEPS)
    if num_nodes == 2:
        weights = stored_loops.mean_weights(state)
        np.testing.assert_allclose(weights, later_weights, atol=ANOTHER_CODE)


def test_fit_resumes_at_the_batch_on_which_its_loader_failed():
    batches = stored_loops.Digits()
    assert stored_loops.append_digits(batches) == 123456
    assert batches.get_state() == {"position": 6}
