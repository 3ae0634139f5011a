"""The library against plain transcriptions of arXiv:2110.11199 and arXiv:2112.01433.

As in the first of them, W has a column for each learner. Learner j has the loss sum cosh(w - c_j).
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer import topology
from gossamer.core import asynchrony, gossip
from gossamer.core.asynchrony import schemes, stragglers
from gossamer.core.training import landscape
from gossamer.papers.learners import workers

pytestmark = pytest.mark.slow

L, RATE, STEPS = 6, 0.1, 4
CENTERS = np.random.default_rng(0).uniform(-1, 1, (3, L))
UNIFORM = np.ones((L, L)) / L  # equations 4 and 15
FIXED = sum(np.roll(np.eye(L), shift, axis=1) for shift in (-1, 0, 1)) / 3  # equation 9
SGD = optax.sgd(RATE)


def g(weights):
    return np.sinh(weights - CENTERS)


def equation_2(matrices, staleness=0):
    history = [np.zeros((3, L))] * 2
    for mixing in matrices:
        history.append(history[-1] @ mixing - RATE * g(history[-1 - staleness]))
    return history[-1]


def train(optimizer):
    def learner(center):
        def step(_, carry):
            w, state = carry
            gradient = jnp.sinh(gossip.gradient_params(state, w) - center)
            update, state = optimizer.update(gradient, state, w)
            return w + update, state

        return jax.lax.fori_loop(0, STEPS, step, (jnp.zeros(3), optimizer.init(jnp.zeros(3))))[0]

    return jax.jit(jax.vmap(learner, 1, 1, axis_name="learner"))(CENTERS)


def shuffled(matrix):
    """Equation 13, with the permutations of seed 0."""
    generator = np.random.default_rng(0)
    permutations = [np.eye(L)[generator.permutation(L)] for _ in range(STEPS)]
    return [p.T @ matrix @ p for p in permutations]


def assert_close(found, expected):
    np.testing.assert_allclose(found, expected, atol=1e-6)


MATRICES = {
    "fixed ring": [FIXED] * STEPS,
    "random ring": shuffled(FIXED),
    "delay-by-one": [UNIFORM] * STEPS,
}


@pytest.mark.release
@pytest.mark.parametrize("scheme", MATRICES)
def test_algorithms_3_and_4(scheme):
    assert_close(train(workers.make_optimizer(scheme, SGD, L)), equation_2(MATRICES[scheme]))


def test_form_b_is_equation_16():
    expected = equation_2([UNIFORM] * STEPS, staleness=1)
    assert_close(train(gossamer.delay_by_one(SGD, L, form="B")), expected)


def test_synchronous_sgd_is_algorithm_2():
    weights = np.zeros((3, L))
    for _ in range(STEPS):
        weights = (weights - RATE * g(weights)) @ UNIFORM
    assert_close(train(workers.make_optimizer("synchronous", SGD, L)), weights)


@pytest.mark.release
@pytest.mark.parametrize(
    ("scheme", "matrix"), [(schemes.Ring(), FIXED), (schemes.delay_by_one(L), UNIFORM)]
)
def test_equal_clocks_give_equation_2(scheme, matrix):
    link = stragglers.Link(bandwidth=2.0)
    trace = asynchrony.simulate(scheme, stragglers.equal(L), horizon=STEPS, link=link, num_bytes=1)
    start, key, batches = jnp.zeros((L, 3)), jax.random.key(0), CENTERS.T[:, None]
    state, _ = asynchrony.replay(
        trace, lambda w, center, key: jnp.sinh(w - center), SGD, start, key, batches=batches
    )
    assert_close(state.params.T, equation_2([matrix] * STEPS))


@pytest.mark.parametrize("n", [16, 32, 64])
def test_consensus_comes_as_equations_10_and_14_say(n):
    assert_close(1 - topology.ring(n).spectral_gap(), 1 / 3 + 2 / 3 * np.cos(2 * np.pi / n))
    steps, graph = 32, topology.random_ring(n, seed=0)  # twice through its 16 rings
    product = np.linalg.multi_dot([graph.matrix(k) for k in range(steps)])
    assert np.linalg.norm(product - 1 / n, 2) <= np.sqrt(n - 1) / np.sqrt(3) ** steps


def test_the_schedule_of_section_4b():
    rates = 3.2 * workers.schedule(np.array([0, 5, 10.5, 11.5, 15.5]))
    assert_close(rates, [0.32, 1.76, 3.2 / 2**0.5, 1.6, 0.4])


def test_dpsgd_with_one_random_partner():
    pairs = np.kron(np.eye(L // 2), np.full((2, 2), 0.5))
    optimizer = gossamer.dpsgd(SGD, topology.random_matching(L, seed=0), order="awc")
    assert_close(train(optimizer), equation_2(shuffled(pairs)))


def test_the_effective_rate_and_the_noise_of_dpsgd():
    weights = np.random.default_rng(1).standard_normal((3, L))
    w_a = weights.mean(axis=1, keepdims=True)
    g_a, g_0, true = g(weights).mean(axis=1), g(w_a).mean(axis=1), np.sinh(w_a[:, 0])
    effective = RATE * g_a @ true / (true @ true)
    eta = -RATE * g_a + effective * true  # equation 4
    delta_s = RATE**2 * (g_0 @ g_0 - (g_0 @ true) ** 2 / (true @ true))  # equation 9

    def measure(own, at_mean):
        noise = landscape.noise_decomposition(own, at_mean, true, learning_rate=RATE)
        rate = landscape.effective_learning_rate(own, true, learning_rate=RATE)
        return jnp.stack([rate, noise.total, noise.minibatch, noise.landscape])

    found = jax.jit(jax.vmap(measure, 1, axis_name="learner"))(g(weights), g(w_a))[0]
    assert_close(found, [effective, eta @ eta, delta_s, eta @ eta - delta_s])
