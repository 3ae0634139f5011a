"""Evaluating, assigning the mean model and resetting the optimizer in the middle of a loop."""

import chex
import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.mesh_nodes import reassignment
from gossamer.core.mesh_nodes.weight_trees import Weight

from .small_steps import BATCHES, SGD, START, Training

OPTIMIZERS = {
    "diloco": gossamer.diloco(0.01, inner="adamw", sync_every=4, bits=32, eps=1e-3),
    "local_steps": gossamer.local_steps(SGD, 4),
    "gossip": gossamer.dpsgd(SGD, gossamer.topology.ring(2), order="awc"),
}


@pytest.mark.release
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


@pytest.mark.release
def test_another_change_between_steps_shifts_the_nodes_and_a_reset_is_noted(caplog):
    training = Training(OPTIMIZERS["gossip"], mean_every=None)
    params, state, _ = training.run()[-1]
    expected = optax.tree.add(gossamer.mean_model(params, state), params)
    found = gossamer.mean_model(optax.tree.add(params, params), state)
    chex.assert_trees_all_close(found, expected, atol=1e-6)
    assert "mean_model" not in caplog.text
    training.tx.init(params)
    assert "To reset the optimizer" in caplog.text


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
@pytest.mark.parametrize("rate", [2e-6, 1e-7])
def test_assigning_the_mean_model_applies_small_updates_once(rate, kind):
    training = Training(gossamer.diloco(rate, inner="adamw", bits=32), kind=kind)
    start = START | {"kernel": START["base"][:, :32] / 8}  # whose last bits are far below the rate
    start = jax.device_put(start, jax.NamedSharding(training.mesh, jax.P()))
    params, state = start, training.tx.init(start)
    expected = gossamer.mean_model(*training.run(carry=(params, state, None))[-1][:2])
    for rows in BATCHES:
        ((params, state, _),) = training.run([rows], (params, state, None))
        params = jax.block_until_ready(gossamer.mean_model(params, state))
    movement = np.linalg.norm(expected["kernel"] - start["kernel"])
    # Each assignment rounds weights of 0.01 by 3e-10, against steps of at least 5e-8.
    assert np.linalg.norm(params["kernel"] - expected["kernel"]) < 0.01 * movement


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("magnitude", "move", "drift"),
    [
        (0.02, 1e-8, 0),
        (0.02, 1e-6, 0),
        (0.02, 1e-3, 0),
        (1.0, 1e-6, 0),
        (5000.0, 1.0, 0),  # beyond int32, in the units of the fingerprint
        (1.0, 1.0, 10.0),  # the sums of the offsets wrap around
    ],
)
def test_is_mean_accepts_the_mean_model_and_no_other_change(magnitude, move, drift):
    draw = np.random.default_rng(0).normal
    old, offsets = draw(0, magnitude, (64, 64)), draw(drift, move, (2, 64, 64))
    old, offsets = old.astype("f4"), offsets.astype("f4")
    weights = [Weight(("w",), ("w",), ("offset",))]
    stored = jax.jit(lambda x: reassignment.fingerprint(weights, {("w",): x}))(old)

    @jax.jit
    def is_mean(new):
        arrays = {("w",): new, ("offset",): offsets, ("node_fingerprint",): stored}
        return reassignment.is_mean((), weights, arrays)

    mean = offsets.mean(axis=0)
    assert is_mean(old + mean)
    for other in old, old - mean, old + np.float32(draw(0, move, old.shape)), old / 2:
        assert not is_mean(other)
