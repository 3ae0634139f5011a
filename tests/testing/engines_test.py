"""The assertion fails for a step that depends on its engine; its example shows it passing."""

import jax
import numpy as np
import pytest

from gossamer import testing


def test_a_step_that_differs_on_devices_fails():
    def step(x):
        return x + len(jax.sharding.get_abstract_mesh().manual_axes)

    with pytest.raises(AssertionError, match="under shard_map differs"):
        testing.assert_same_on_devices(lambda wrap: wrap(step)(np.ones(2)), 2)
    with pytest.raises(ValueError, match="must call `wrap"):
        testing.assert_same_on_devices(lambda wrap: np.ones(2), 2)
