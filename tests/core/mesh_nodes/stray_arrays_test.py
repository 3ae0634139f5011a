"""A step is compiled once, since it returns the state as `init` has placed it."""

import jax
import pytest

import gossamer

from .regression import Training


@pytest.mark.release
def test_the_first_step_changes_no_sharding_of_the_state():
    training = Training(gossamer.low_rank_adamw(1e-3), 2, 2)
    (_, state), _ = training.train(training.first_state, [0])
    first = jax.tree.leaves_with_path(training.first_state[1])
    for (path, before), after in zip(first, jax.tree.leaves(state), strict=True):
        assert after.sharding.is_equivalent_to(before.sharding, before.ndim), path
