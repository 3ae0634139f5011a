"""States of compressed gradients open whole and go on to the numbers that their release gave."""

from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest

from gossamer.core.gradient_compression import error_feedback, low_rank, sparsification
from gossamer.core.runs import checkpoint

DRAWN = np.random.default_rng(0).normal(size=(4, 1104)).astype(np.float32)
GRADIENTS = {"a": DRAWN[:, :64].reshape(4, 8, 8), "b": DRAWN[:, 64:80]}
GRADIENTS |= {"c": DRAWN[:, 80:].reshape(4, 32, 32)}  # the only one that is not small


def begin(name):
    """Three steps, and the first state."""
    compressor = sparsification.clt_k() if name == "scalecom" else low_rank.power_sgd()
    optimizer = optax.chain(error_feedback.error_feedback(compressor, 2), optax.sgd(0.1))

    def one(carry, gradients):
        updates, state = optimizer.update(gradients, carry[1], carry[0])
        return optax.apply_updates(carry[0], updates), state

    step = jax.jit(jax.vmap(one, axis_name="learner"))
    params = jax.tree.map(jnp.zeros_like, GRADIENTS)
    first = params, jax.vmap(optimizer.init)(params)
    return lambda carry: step(step(step(carry, GRADIENTS), GRADIENTS), GRADIENTS), first


def write(release, names=("scalecom", "power_sgd")):
    """What made the archive."""
    for name in names:
        advance, first = begin(name)
        folder = Path(release, name).absolute()
        checkpoint.save(folder / "own", 3, advance(first))
        with ocp.StandardCheckpointer() as writer:
            writer.save(folder / "orbax", advance(first))
        np.savez(folder / "six_steps.npz", **advance(advance(first))[0])


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("archive", "release", "name", "residuals"),
    [
        ("compression", "0.1.0", "scalecom", 3),
        ("compression", "0.1.0", "power_sgd", 3),
        ("compression", "0.2.0", "scalecom", 1),
        ("compression", "0.2.0", "power_sgd", 1),
        ("0.3.0", "0.3.0", "scalecom", 1),
        ("0.4.0", "0.4.0", "scalecom", 1),
        ("0.5.0", "0.5.0", "scalecom", 1),
        ("0.6.0", "0.6.0", "scalecom", 1),
    ],
)
def test_states_open_whole(archive, release, name, residuals, unpack):
    from gossamer.core.gradient_compression.error_feedback import as_stored
    from gossamer.core.runs import checkpoint

    unpack(archive, odd=False)  # orbax itself is called
    folder, (advance, first) = Path(release, name).absolute(), begin(name)
    with ocp.StandardCheckpointer() as reader:
        like = as_stored(first, reader.metadata(folder / "orbax").item_metadata.tree)
        found = reader.restore(folder / "orbax", like)
    for carry in (found, checkpoint.restore(folder / "own", first)[1]):
        assert len(jax.tree.leaves(carry[1][0].residual)) == residuals
        with np.load(folder / "six_steps.npz") as expected:
            for key, array in advance(carry)[0].items():  # orthogonalized on another machine
                np.testing.assert_allclose(array, expected[key], atol=1e-5)
