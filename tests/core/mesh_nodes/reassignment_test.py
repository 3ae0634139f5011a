"""Evaluating, assigning the mean model and resetting the optimizer in the middle of a loop."""

import chex
import jax
import optax
import pytest

import gossamer
from gossamer.core.mesh_nodes import mean_weights

from .small_steps import BATCHES, SGD, Training

OPTIMIZERS = {
    "diloco": gossamer.diloco(0.01, inner="adamw", sync_every=4, bits=32, eps=1e-3),
    "local_steps": gossamer.local_steps(SGD, 4),
    "gossip": gossamer.dpsgd(SGD, gossamer.topology.ring(2)),
}


@pytest.mark.sampled(0, 1, newest=1)
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_training_goes_on_from_the_mean_model_as_if_it_were_not_assigned(name, kind):
    training = Training(OPTIMIZERS[name], kind=kind, mean_every=None)
    params, state, _ = training.first
    for rows, undisturbed in zip(BATCHES, training.run(), strict=True):
        ((params, state, _),) = training.run([rows], (params, state, None))
        for _ in range(2):  # as when a notebook's cell is run again
            params = jax.block_until_ready(gossamer.mean_model(params, state))
        chex.assert_trees_all_close(params, gossamer.mean_model(*undisturbed[:2]), atol=1e-6)


@pytest.mark.slow
def test_another_change_between_steps_shifts_the_nodes_and_a_reset_is_noted(caplog):
    training = Training(OPTIMIZERS["gossip"], mean_every=None)
    params, state, _ = training.run()[-1]
    expected = optax.tree.add(gossamer.mean_model(params, state), params)
    found = gossamer.mean_model(optax.tree.add(params, params), state)
    chex.assert_trees_all_close(found, expected, atol=1e-6)
    assert "mean_model" not in caplog.text
    training.tx.init(params)
    assert "To reset the optimizer" in caplog.text


@pytest.mark.slow
def test_without_a_compact_state_the_mean_model_comes_with_a_note(caplog):
    mean_weights._tell_not_to_continue.cache_clear()
    gossamer.mean_model(*Training(OPTIMIZERS["gossip"], compact=False).first[:2])
    assert "updates twice" in caplog.text
