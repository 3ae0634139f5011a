"""Scores under `jax.jit` and `jax.vmap`, against the closed forms of a regression."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core import attribution

pytestmark = pytest.mark.slow
BLOCKS = attribution.Blocks(size=10)  # which do not divide the 23 examples
EXACT = attribution.CG(tolerance=1e-12)


@pytest.mark.release
@pytest.mark.parametrize(("engine", "num_devices"), [("forward", 0), ("gradient", 4)])
def test_products_of_gradients(engine, num_devices, regression):
    blocks = attribution.Blocks(10, jax.devices()[:num_devices] or None)
    dot = functools.partial(attribution.gradient_dot, regression.loss, engine=engine, blocks=blocks)
    inputs = regression.params, regression.train, regression.queries
    expected = regression.query_gradients @ regression.gradients.T
    np.testing.assert_allclose(jax.jit(dot)(*inputs), expected)
    stacked = jax.tree.map(lambda x: np.stack([2 * np.asarray(x), x]), inputs)
    np.testing.assert_allclose(jax.vmap(dot)(*stacked)[1], expected)


@pytest.mark.release
def test_influence_at_several_dampings(regression):
    def scores(damping, *inputs):
        options = {"method": EXACT, "damping": damping, "blocks": BLOCKS}
        return attribution.influence_function(regression.loss, *inputs, **options)

    inputs = regression.params, regression.train, regression.queries
    dampings = np.array([0.0, 0.5, -0.01])
    *found, refused = jax.jit(jax.vmap(scores, (0, None, None, None)))(dampings, *inputs)
    for damping, each in zip(dampings[:2], found, strict=True):
        solved = np.linalg.solve(regression.hessian + damping * np.eye(4), regression.gradients.T)
        np.testing.assert_allclose(each, regression.query_gradients @ solved)
    assert np.isnan(refused).all()


@pytest.mark.release
def test_a_solver_that_diverges_gives_nan(regression):
    method = attribution.LiSSA(steps=5, scale=0.1)  # whose few terms are large, but finite
    scores = jax.jit(lambda: attribution.influence_function(*regression[:4], method=method))()
    assert np.isnan(scores).all()


@pytest.mark.release
def test_the_loss_alone_may_be_traced(regression):
    def scores(factor):
        def loss(params, example):
            return factor * regression.loss(params, example)

        inputs = loss, regression.params, regression.train
        return attribution.self_influence(*inputs), attribution.gradient_cosine(*inputs, inputs[2])

    squares, cosines = jax.vmap(scores)(jnp.array([0.0, 2.0]))
    norms = np.linalg.norm(regression.gradients, axis=1)
    np.testing.assert_allclose(squares, [0 * norms, 4 * norms**2])
    expected = regression.gradients @ regression.gradients.T / np.outer(norms, norms)
    np.testing.assert_allclose(cosines, [0 * expected, expected])


def test_the_other_calls_that_the_guide_names_can_be_traced():
    def tapped_loss(params, taps, x):
        outputs = x[None] @ params["dense"]["kernel"] + taps.get("dense", 0)
        return jnp.sum(outputs**2), {"dense": x[None]}

    def loss(params, x):
        return tapped_loss(params, {}, x)[0]

    def scores(kernel, x):
        params, key = {"dense": {"kernel": kernel}}, jax.random.key(0)
        influence = functools.partial(attribution.influence_function, loss, params, x, x)
        return (
            influence(method="arnoldi"),
            influence(method=attribution.EKFAC(tapped_loss), curvature=attribution.Fisher(loss)),
            attribution.tracin_f(loss, attribution.noisy_variants(params, key), x, x),
            attribution.sketch_gradients(loss, params, x, key),
        )

    shapes = jax.eval_shape(jax.vmap(scores), np.ones((2, 3, 1), "f4"), np.ones((2, 3, 3), "f4"))
    assert {x.shape for x in shapes} == {(2, 3, 3)}


def test_a_journal_is_refused(regression, tmp_path):
    blocks = attribution.Blocks(journal=tmp_path / "journal")
    with pytest.raises(ValueError, match="can have no `journal` or `report` under"):
        jax.jit(lambda: attribution.gradient_dot(*regression[:4], blocks=blocks))()
    assert not (tmp_path / "journal").exists()
