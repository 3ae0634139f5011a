"""The ladder on a state that is known: a unit vector that turns with the field."""

import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.physics.excitons.ladder import climb, find_rungs


def turning(angle):
    """A solver with one state at `angle(field)`; what it was asked for is in `asked`."""
    asked = []

    def solve(field, below):
        asked.append(field)
        state = jnp.array([[jnp.cos(angle(field)), jnp.sin(angle(field))]])
        kept = jnp.sum(state * below, axis=1, keepdims=True) ** 2
        continuity = jnp.where(jnp.any(below != 0), kept, 1.0)
        return {"coefficients": state, "continuity": continuity, "field": jnp.array([field])}

    return solve, asked


@pytest.mark.release
def test_steps_are_as_small_as_a_state_needs():
    solve, asked = turning(lambda field: 40 * field if 0.5 < field < 1 else 20 * (field > 0.5))
    found = climb(solve, jnp.zeros((1, 2)), np.array([2.0, 0.25, 0.0]), 0.25)
    np.testing.assert_array_equal(found["field"], [2.0, 0.25, 0.0])
    assert found["continuity"][0, 0] < found["continuity"][1, 0]
    assert len(asked) > 30


@pytest.mark.slow
def test_what_is_lost_costs_few_steps():
    solve, asked = turning(lambda field: 1e6 * field**2)
    found = climb(solve, jnp.zeros((1, 2)), np.array([50.0]), 1.0)
    assert found["continuity"][0, 0] < 0.8
    assert len(asked) < 80


@pytest.mark.release
def test_the_compiled_ladder_takes_the_same_steps(float64):
    solve, _ = turning(lambda field: 3 * field**2 + (field > 1.2))

    def advance(field, below):
        solved = solve(field, below)
        return solved["coefficients"], solved["continuity"][0]

    fields = np.array([2.0, 0.25, 0.0, 0.6, 1.1])
    expected = climb(solve, jnp.zeros((1, 2)), fields, 0.25)["continuity"]
    rungs = find_rungs(advance, jnp.eye(1, 2), jnp.asarray(fields), 0.25)
    last = [advance(*pair)[1] for pair in zip(fields, rungs.vectors, strict=True)]
    np.testing.assert_allclose(np.minimum(rungs.continuity, last), expected, rtol=1e-10)
