"""What trainers do with any optimizer of optax works with every transform."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

from .mesh_nodes.programs import make_mesh
from .mesh_nodes.transforms import TRANSFORMS

PARAMS = {"kernel": np.ones((32, 32), "f4"), "bias": np.ones((1, 32), "f4")}
ROWS = np.eye(4, 32, dtype="f4")


def loss(params, rows):
    return jnp.mean(jnp.abs(rows @ params["kernel"] + params["bias"]) ** 2)


OPTIMIZERS = TRANSFORMS | {
    "straight_through": lambda n: gossamer.straight_through(TRANSFORMS["ring"](n), loss, ROWS)
}


def maps_over_params(build):
    for tx in build(), gossamer.across_nodes(build(), make_mesh(2, 1)):
        state = jax.eval_shape(tx.init, PARAMS)
        marked = optax.tree.map_params(tx, lambda _: "weight", state)
        assert jax.tree.structure(marked) == jax.tree.structure(state)
        for mark, array in zip(*map(jax.tree.leaves, (marked, state)), strict=True):
            assert array.ndim >= 2 if mark == "weight" else array.shape[-2:] != (32, 32)


def begins_from_shapes(build):
    for tx in build(), gossamer.across_nodes(build(), make_mesh(2, 1)):
        state = tx.init(jax.eval_shape(lambda: PARAMS))
        chex.assert_trees_all_equal_shapes_and_dtypes(state, jax.eval_shape(tx.init, PARAMS))


def leaks_no_tracer(build):
    mesh = make_mesh(2, 1)
    tx = gossamer.across_nodes(build(), mesh)

    def step(params, state, rows):
        updates, state = tx.update(jax.grad(loss)(params, rows), state, params)
        return optax.apply_updates(params, updates), state

    with jax.checking_leaks():
        state = jax.eval_shape(tx.init, PARAMS)
        found = jax.eval_shape(gossamer.per_node(step, mesh, batch="rows"), PARAMS, state, ROWS)
    chex.assert_trees_all_equal_shapes(found[0], PARAMS)


def keeps_imaginary_parts(build):
    tx, params = build(), optax.tree.cast(PARAMS, np.complex64)

    def train(phase):
        def step(carry, _):
            updates, state = tx.update(optax.tree.full_like(params, phase), carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), state), None

        zeros = optax.tree.zeros_like(params)
        return jax.lax.scan(step, (zeros, tx.init(zeros)), length=15)[0][0]["kernel"]

    run, refusal = jax.jit(jax.vmap(train, axis_name="learner")), None
    try:
        real, imaginary = (run(np.full(2, phase, np.complex64)) for phase in (1, 1j))
    except TypeError as error:
        refusal = str(error)
    if refusal:
        assert "real and imaginary parts" in refusal
    else:
        assert np.any(real)
        np.testing.assert_allclose(imaginary, 1j * real, atol=1e-6)


CONVENTIONS = maps_over_params, begins_from_shapes, leaks_no_tracer, keeps_imaginary_parts
HEADLINE_CASES = [
    f"{convention.__name__}-{name}"
    for convention in CONVENTIONS
    for name in ("sparse_adamw", "ring", "diloco", "straight_through")
]


@pytest.mark.sampled(0, 6, always=HEADLINE_CASES)
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("convention", CONVENTIONS)
def test_conventions_of_optax_hold(convention, name):
    convention(lambda: OPTIMIZERS[name](2))
