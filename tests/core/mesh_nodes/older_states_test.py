"""What the older layout kept for frozen weights is dropped, and nothing else is."""

import numpy as np
import optax
import pytest

import gossamer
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
