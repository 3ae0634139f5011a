"""What the older layout kept for frozen weights is dropped, and nothing else is."""

import collections

import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest

import gossamer
from gossamer.core.mesh_nodes import older_states
from gossamer.core.mesh_nodes.state import FINGERPRINT, SKIPS
from gossamer.core.mesh_nodes.stored_arrays import as_nested_dicts, leaves_by_path

from .small_steps import SGD, START, Training

pytestmark = pytest.mark.slow
FREEZE = optax.freeze({"base": True, "kernel": False})
MOMENTUM = optax.sgd(0.5, 0.5)
OPTIMIZERS = {
    "local_steps": gossamer.local_steps(MOMENTUM, 4),
    "sparse_adamw": gossamer.sparse_adamw(0.1, rate=8, weight_decay=0),
}


def in_older_layout(state):
    """Returns a state without frozen weights as earlier releases stored it."""
    leaves = leaves_by_path(state).items()
    return as_nested_dicts({x: leaf for x, leaf in leaves if not {SKIPS, FINGERPRINT} & set(x)})


@pytest.mark.release
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_the_mean_model_stays_if_the_template_freezes_a_weight(name):
    unmasked = optax.chain(OPTIMIZERS[name], optax.freeze({"base": False, "kernel": False}))
    params, state, _ = Training(unmasked, mean_every=None).run()[2]
    expected = gossamer.mean_model(params, state)
    assert np.any(expected["base"] != START["base"])
    template = Training(optax.chain(OPTIMIZERS[name], FREEZE)).first[:2]
    restored = gossamer.from_checkpoint(in_older_layout((params, state)), template)
    for key, found in gossamer.mean_model(*restored).items():
        np.testing.assert_allclose(found, expected[key], atol=1e-6)


def test_the_state_of_another_optimizer_is_refused():
    stored = in_older_layout(Training(gossamer.local_steps(MOMENTUM, 4)).first[:2])
    with pytest.raises(ValueError, match=r"only the checkpoint has .*trace"):
        gossamer.from_checkpoint(stored, Training(gossamer.local_steps(SGD, 4)).first[:2])


@pytest.mark.parametrize(("elements_per_read", "most_reads"), [(2**28, 3), (100, 7)])
def test_converted_arrays_are_read_in_groups(elements_per_read, most_reads, tmp_path, monkeypatch):
    params = {f"layer_{number}": np.full((2, 2), number, np.float32) for number in range(20)}
    state = gossamer.replicate(gossamer.muloco(1e-2).init(params), 2)
    older = collections.namedtuple("Older", "step inner anchor velocity residual")
    velocity, residual = gossamer.replicate(params, 2), state.inertia  # the residual is zero
    with ocp.StandardCheckpointer() as writer:
        writer.save(
            tmp_path / "old", older(state.step, state.inner, state.anchor, velocity, residual)
        )

    reads, restore = [], ocp.PyTreeCheckpointHandler.restore
    monkeypatch.setattr(older_states, "_ELEMENTS_PER_READ", elements_per_read)
    monkeypatch.setattr(
        ocp.PyTreeCheckpointHandler, "restore", lambda *x, **y: reads.append(x) or restore(*x, **y)
    )
    restored = gossamer.from_checkpoint(tmp_path / "old", state)
    assert 1 < len(reads) <= most_reads
    for name, array in velocity.items():
        np.testing.assert_allclose(restored.inertia[name], -0.8 * array, rtol=1e-6)
