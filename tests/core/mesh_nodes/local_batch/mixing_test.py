"""With `local_batch`, the report names the outputs in which a node's examples meet."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

from ..generated import losses, metrics
from ..small_steps import BATCHES, SGD, Training, update

pytestmark = pytest.mark.slow


def find_wrong_and_named(measure, rows, scans_steps=False):
    """Returns the keys of the outputs that differ from the global batch's, and of those named."""

    def step(tx, params, state, other, rows):
        def advance(carry, _):
            return update(tx, *carry, rows)[:2], measure(rows)

        if not scans_steps:
            carry, found = advance((params, state), None)
            return *carry, found
        carry, stacked = jax.lax.scan(advance, (params, state), length=1)
        return *carry, {name: array[0] for name, array in stacked.items()}

    training = Training(gossamer.local_steps(SGD, 4), step, local_batch=True)
    ((*_, found),), expected = training.run([rows]), jax.jit(measure)(rows)
    report = " ".join(training.traffic(rows).differences)
    # Sums of up to a hundred float32 terms, in different orders.
    wrong = {name for name in expected if not np.allclose(found[name], expected[name], 1e-4, 1e-5)}
    return wrong, {name for name in expected if re.search(rf"/{name}\b", report)}


@pytest.mark.release
@pytest.mark.parametrize("scans_steps", [False, True])
def test_outputs_that_use_a_sum_over_the_batch_for_each_example_are_named(scans_steps):
    def measure(rows):
        errors, importance = rows[:, 0] ** 2, jnp.exp(rows[:, 1])
        labels = rows[:, 2:5].argmax(1)
        return {
            "weighted_loss": (errors * (importance / importance.sum())).sum(),
            "priorities": errors / errors.sum(),
            "advantages": errors - errors.mean(),
            "relative_error": (errors / errors.max()).mean(),
            # Near misses.
            "weighted_mean": (errors * importance).sum() / importance.sum(),
            "weighted_terms": (errors / len(errors)).sum(),
            "picked": rows[(jnp if scans_steps else np).arange(len(rows)), labels].mean(),
            "cross_entropy": optax.softmax_cross_entropy_with_integer_labels(rows, labels).mean(),
        }

    wrong, named = find_wrong_and_named(measure, BATCHES[0], scans_steps)
    assert wrong == named == {"weighted_loss", "priorities", "advantages", "relative_error"}


@pytest.mark.release
def test_each_way_in_which_examples_meet_is_named_and_no_other():
    def measure(rows):
        x = rows[:, : losses.WIDTH]
        batch = {"labels": rows[:, -losses.WIDTH :].argmax(1)}
        return {name: jnp.mean(change(x, batch) ** 2) for name, change in metrics.ROWS.items()}

    wrong, named = find_wrong_and_named(measure, BATCHES[0])
    assert named == metrics.OTHER_ROWS.keys()
    assert wrong <= named
