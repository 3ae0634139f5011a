"""Every argument that the optimizers share with AdamW and SGD acts as it does in optax."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gradient_compression import local_top_k, subspaces
from gossamer.core.gradient_compression.error_feedback import error_feedback

from ...arrays import draw
from ..replicas.simulation import simulate

pytestmark = pytest.mark.slow

STEPS = 3
WEIGHTS = {"decayed": draw(1, 3), "kept": draw(1, 3, seed=1)}
GRADIENTS = {"decayed": draw(1, STEPS, 3, seed=2), "kept": draw(1, STEPS, 3, seed=3)}
SCHEDULE = optax.linear_schedule(0.5, 0.1, STEPS)
OPTIONS = {"b2": 0.7, "eps": 0.3, "eps_root": 0.2, "mu_dtype": jnp.bfloat16}
OPTIONS |= {"weight_decay": SCHEDULE, "mask": {"decayed": True, "kept": False}}


def assert_same_updates(optimizer, reference, gradients=GRADIENTS):
    found, expected = (simulate(x, WEIGHTS, gradients)[0] for x in (optimizer, reference))
    # The bias correction 1 - 0.999 is rounded in float32.
    chex.assert_trees_all_close(found, expected, rtol=2e-5, atol=1e-7)


@pytest.mark.parametrize("build", [gossamer.sparse_adamw, gossamer.low_rank_adamw])
def test_uncompressed_arrays_get_adamw_with_all_options(build):
    options = OPTIONS | {"b1": 0.6, "nesterov": True}
    assert_same_updates(build(SCHEDULE, rate=1, **options), optax.adamw(SCHEDULE, **options))


def test_low_rank_adamw_has_the_defaults_of_adamw():
    gradients = GRADIENTS | {"kept": 1e-8 * GRADIENTS["kept"], "decayed": 0 * GRADIENTS["decayed"]}
    reference = optax.adamw(1.0, 0.9, 0.999, 1e-8, 0.0, weight_decay=1e-4, nesterov=False)
    assert_same_updates(gossamer.low_rank_adamw(1.0, axis_name=None), reference, gradients)


@pytest.mark.parametrize("nesterov", [False, True])
def test_one_replica_of_diloco_without_outer_momentum_is_adamw(nesterov):
    options = OPTIONS | {"nesterov": nesterov}
    recipe = {"inner": "adamw_fine_tuning", "outer_momentum": 0, "sync_every": 10}
    optimizer = gossamer.diloco(SCHEDULE, b1=0.95, **options, **recipe)
    assert_same_updates(optimizer, optax.adamw(SCHEDULE, b1=0.95**6, **options))


def test_momenta_are_stored_in_the_dtype_that_is_asked_for():
    weights = {"kernel": np.ones((8, 8), np.float32), "bias": np.ones(8, np.float32)}
    gradients = jax.tree.map(lambda x: x[None], weights)
    for optimizer in (
        gossamer.diloco(0.1, mu_dtype=jnp.bfloat16),
        gossamer.sparse_sgd(0.1, 0.9, accumulator_dtype=jnp.bfloat16),
    ):

        def both_states(gradient, optimizer=optimizer):
            state = optimizer.init(weights)
            return state, optimizer.update(gradient, state, weights)[1]

        for state in jax.eval_shape(jax.vmap(both_states, axis_name="learner"), gradients):
            momenta = [x.shape for x in jax.tree.leaves(state) if x.dtype == jnp.bfloat16]
            assert sorted(momenta) == [(1, 8), (1, 8, 8)]


def by_factored_moments(arrivals, b2, eps, eps_root, rate):
    """The directions for the compressed matrices [steps, rows, columns]."""
    rows = columns = 0.0
    for step, matrix in enumerate(np.float64(arrivals), 1):
        rows = b2 * rows + (1 - b2) * (matrix**2).mean(axis=1)
        columns = b2 * columns + (1 - b2) * (matrix**2).mean(axis=0)
        moments = np.outer(rows, columns) / rows.mean() / (1 - b2**step)
        direction = 1.5 * matrix / (np.sqrt(moments + eps_root) + eps)
        direction = np.clip(direction, -(rate**0.5), rate**0.5)
        yield direction / max(1, np.sqrt(np.mean(direction**2)))


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("sparse", {"b2": 0.7, "eps": 0.3, "eps_root": 0.2, "rate": 4}),
        ("low rank", {"b2": 0.7, "eps": 0.02, "eps_root": 0.001, "rate": 4}),
        ("low rank", {}),
    ],
)
def test_compressed_matrices_are_scaled_by_factored_moments(name, options):
    weights, gradients = np.zeros((1, 20, 50), np.float32), draw(1, STEPS, 20, 50) ** 3
    if name == "sparse":
        compressor = gossamer.power_sgd(seed=1)
        optimizer = gossamer.sparse_adamw(1.0, weight_decay=0, compressor=compressor, **options)
    else:
        compressor = subspaces.orthonormal_directions()
        optimizer = gossamer.low_rank_adamw(1.0, weight_decay=0, **options)
    settings = {"b2": 0.999, "eps": 1e-8, "eps_root": 0.0, "rate": 100} | options
    arrivals, _ = simulate(error_feedback(compressor, settings["rate"]), weights, gradients)
    found, _ = simulate(optimizer, weights, gradients)
    # The bias correction 1 - 0.999 is rounded in float32.
    expected = list(by_factored_moments(arrivals[0], **settings))
    np.testing.assert_allclose(-found[0], expected, rtol=1e-4, atol=1e-6)


def test_second_moments_of_float16_gradients_do_not_overflow():
    optimizer = gossamer.sparse_adamw(1.0, b2=0.5, weight_decay=0, rate=4, dense=False)
    gradients = np.float16([[[1000, 0, 0, 0]]])
    updates, _ = simulate(optimizer, np.zeros((1, 4), np.float16), gradients)
    np.testing.assert_array_equal(updates, np.float16([[[-1.5, 0, 0, 0]]]), strict=True)


@pytest.mark.parametrize(("momentum", "gain"), [(0.0, 1), (0.75, 4)])
def test_sparse_sgd_uses_its_compressor_its_rate_and_its_mask(momentum, gain):
    compressor = local_top_k()
    optimizer = gossamer.sparse_sgd(1.0, momentum, rate=2, compressor=compressor, dense=False)
    gradients = np.float32([[[8, 2]], [[2, 4]]])
    updates, _ = simulate(optimizer, np.zeros((2, 2), np.float32), gradients)
    assert updates[0, 0].tolist() == [-4 * gain, -2 * gain]


def test_negative_momenta_are_refused():
    with pytest.raises(ValueError, match="`momentum` must be at least 0"):
        gossamer.sparse_sgd(0.1, -0.1)
    with pytest.raises(ValueError, match="`outer_momentum` must be at least 0"):
        gossamer.diloco(0.1, outer_momentum=-0.1)


@pytest.mark.parametrize(("inner", "scale"), [("muon", 3), ("adamw", 2)])
def test_diloco_gives_adamw_to_a_matrix_that_matrix_axes_rules_out(inner, scale):
    options = {"b1": 0.0, "b2": 0.5, "weight_decay": 0, "inner": inner}
    optimizer = gossamer.diloco(1.0, matrix_axes=lambda name, shape: None, **options)
    gradients = draw(1, 1, 8, 8)
    updates, _ = simulate(optimizer, {"kernel": draw(1, 8, 8)}, {"kernel": gradients})
    np.testing.assert_allclose(updates["kernel"], -scale * np.sign(gradients), rtol=1e-5)  # eps


@pytest.mark.parametrize(("bits", "num_levels"), [(1, 2), (4, 15), (32, 64)])
def test_diloco_moves_its_anchor_by_as_many_levels_as_its_bits_hold(bits, num_levels):
    # With so large an `eps`, the step is nearly proportional to the gradient.
    optimizer = gossamer.diloco(1.0, eps=100.0, sync_every=1, bits=bits)
    gradients = np.linspace(-1, 1, 64, dtype=np.float32).reshape(1, 1, 64)
    _, state = simulate(optimizer, np.zeros((1, 64), np.float32), gradients)
    assert len(np.unique(state.anchor)) == num_levels


@pytest.mark.parametrize("options", [{"axis_name": None, "dense": False}, {"dense": True}])
def test_large_arrays_keep_their_momentum_if_they_are_not_compressed(options):
    weights, gradients = np.zeros((1, 1000), np.float32), np.ones((1, 2, 1000), np.float32)
    updates, _ = simulate(gossamer.sparse_sgd(1.0, 0.5, **options), weights, gradients)
    np.testing.assert_array_equal(updates[0].T, [[-1, -1.5]] * 1000)
    adamw = gossamer.sparse_adamw(1.0, 0.5, 0.5, weight_decay=0, **options)
    np.testing.assert_allclose(simulate(adamw, weights, gradients)[0], -1, rtol=1e-6)
