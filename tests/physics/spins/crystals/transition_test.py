import contextlib

import jax
import numpy as np
import pytest

from gossamer.physics.spins.crystals import (
    Bond,
    Crystal,
    Shell,
    join_ends,
    transition_temperature,
    with_shells,
)
from gossamer.physics.spins.crystals.transition import choose_size
from gossamer.physics.units import BOLTZMANN


def cubic(exchange, axis=0.0):
    steps = np.eye(3, dtype=int)
    bonds = [Bond(0, 0, tuple(step.tolist()), exchange * np.eye(3)) for step in steps]
    return Crystal(np.eye(3), np.zeros((1, 3)), join_ends(bonds), np.diag([0, 0, axis])[None])


@pytest.mark.slow
@pytest.mark.parametrize(("sign", "axis"), [(1, 0.0), (-1, 0.01)])
def test_a_cubic_magnet(sign, axis):
    """K_c = 0.693035 (Chen, Ferrenberg, Landau 1993), whatever the sign of J.

    An axis too weak to hold the order of a block changes nothing.
    """
    found = transition_temperature(
        cubic(10.0 * sign, axis),
        key=jax.random.key(0),
        sites=60,
        measurements=300,
        replicas=2,
        num=5,
    )
    assert found.period == ((1, 1, 1) if sign > 0 else (2, 2, 2))
    expected = 10.0 / 0.693035 / BOLTZMANN
    assert abs(found.temperature - expected) < 3 * found.error + 0.02 * expected
    assert found.error < 0.02 * expected


@pytest.mark.filterwarnings("ignore:the order remembers")  # as so few measurements may
def test_free_spins_of_a_layer_are_warned_about():
    layer = with_shells("square", [Shell(1.0)])
    with pytest.warns(UserWarning, match="Mermin"), contextlib.suppress(ValueError):
        transition_temperature(layer, key=jax.random.key(0), sites=16, measurements=20, num=2)


def test_blocks_hold_whole_periods():
    assert choose_size(cubic(1.0), (1, 1, 1), 60, np.ones(3)) == (4, 4, 4)
    assert choose_size(cubic(1.0), (3, 1, 1), 60, np.ones(3)) == (6, 6, 6)
    assert choose_size(cubic(1.0), (1, 1, 2), 100, np.array([1, 1, 3])) == (8, 8, 2)
    # As wide as there is room for.
    assert choose_size(cubic(1.0), (1, 1, 1), 100, np.array([1, 1, 99])) == (18, 18, 2)


def test_numbers_that_are_too_small_are_refused():
    for name in ("sites", "measurements", "replicas", "num"):
        with pytest.raises(ValueError, match=f"`{name}` must be at least"):
            transition_temperature(cubic(1.0), key=jax.random.key(0), **{name: 0})
