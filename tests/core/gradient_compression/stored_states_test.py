"""The converted state of `muloco`, against its earlier outer loop in NumPy."""

import numpy as np

from gossamer.core.gradient_compression import stored_states
from gossamer.core.replicas.lean_steps import nesterov_step

MOMENTUM = 0.8


def test_without_further_gradients_both_outer_loops_come_to_rest_at_the_same_weights():
    draw = np.random.default_rng(0).normal
    anchor, velocity, local, residual = (draw(size=x) for x in (5, 5, (3, 5), (3, 5)))
    stored = {("anchor",): anchor, ("velocity",): velocity, ("residual",): residual, ("step",): 7}
    conversions, obsolete = stored_states.find_conversions(stored, {("inertia",), ("step",)})
    assert obsolete == stored.keys() - {("step",)}
    sources, compute = conversions["inertia",]

    found, inertia = anchor, compute(*map(stored.get, sources))
    change = (local - anchor).mean(axis=0)
    for _ in range(200):
        _, update, inertia = nesterov_step(change, change, inertia, 1.0, MOMENTUM)
        found, change = found + update, 0

    expected, change = anchor, (anchor - local + residual).mean(axis=0)
    for _ in range(200):
        velocity = MOMENTUM * velocity + change
        expected, change = expected - (change + MOMENTUM * velocity), 0
    np.testing.assert_allclose(found, expected, atol=1e-10)


def test_a_state_that_lacks_a_source_is_not_converted():
    stored = {("velocity", "kernel"), ("step",)}
    assert stored_states.find_conversions(stored, {("inertia", "kernel")}) == ({}, set())
