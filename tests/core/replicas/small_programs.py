"""Trains the layer of the generated programs with a chosen optimizer, on four replicas."""

import dataclasses

import jax.numpy as jnp
import numpy as np

from .generated import chains, parts
from .generated import references as ref

OPTIONS = parts.Options(4, chains.LEARNING_RATE, parts.sgd, parts.ring, "awc", period=2)
PLAIN = chains.Program(parts.dpsgd, OPTIONS, False, (), (), "vmap", "nothing")
ONE_NAN = ((2, 1, jnp.nan),)  # in step 2, on replica 1


def program(**changes) -> chains.Program:
    return dataclasses.replace(PLAIN, **changes)


def train(tx, **changes) -> ref.Tree:
    """Returns the weights after training with an optax transform."""
    chosen = program(**changes)
    is_on_nodes = chosen.engine == "across_nodes"
    training = chains.training_across_nodes if is_on_nodes else chains.mapped_training
    return training(chosen, tx)(*chains.draw_data(chosen, seed=0, attempt=0))


def assert_same_weights(found: ref.Tree, expected: ref.Tree) -> None:
    for name, array in expected.items():
        # Twelve steps, whose float32 sums have different orders.
        np.testing.assert_allclose(found[name], array, atol=1e-5, equal_nan=False)
