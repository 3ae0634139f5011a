"""The sign pattern of traced couplings is that of concrete ones."""

import itertools

import jax
import numpy as np
import pytest

from gossamer.physics.spins import Lattice, SpinModel
from gossamer.physics.spins.model.pattern import stagger


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("kind", "stacking"), [("square", "AA"), ("honeycomb", "AA"), ("triangular", "AB")]
)
def test_traced_couplings_of_every_sign(kind, stacking):
    lattice, traced = Lattice(kind, (6, 6), 3, stacking), jax.jit(stagger)
    for outer, inner, gap, scale in itertools.product((-1.0, 0.0, 1.0), repeat=4):
        model = SpinModel(lattice, [outer, inner, outer], 0.0, scale, interlayer=[gap, -1.0])
        np.testing.assert_array_equal(traced(model), stagger(model))
