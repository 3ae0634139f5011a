"""What is configured is what learners exchange."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gossip.topology import ring
from gossamer.core.learners_config import CompressionConfig, LearnersConfig
from gossamer.core.training.distribute import distribute, learner_optimizer, noisy_loss

GRADIENTS = jnp.array([[1.0], [2.0], [6.0]])
START = jnp.array([[0.0], [3.0], [6.0]])
RULE = optax.with_extra_args_support(optax.sgd(1.0))


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"algorithm": "ssgd"}, START - GRADIENTS.mean()),
        ({"algorithm": "dpsgd", "order": "awc"}, ring(3).matrix(0) @ START - GRADIENTS),
        ({"algorithm": "dpsgd"}, ring(3).matrix(0) @ (START - GRADIENTS)),
        ({"algorithm": "delay_by_one"}, START.mean() - GRADIENTS),
    ],
)
def test_one_step_of_each_algorithm(options, expected):
    learners = LearnersConfig(number=3, **options)
    optimizer = distribute(RULE, learners, CompressionConfig(), num_steps=10)

    def step(params, gradients):
        updates, _ = optimizer.update(gradients, optimizer.init(params), params)
        return optax.apply_updates(params, updates)

    found = jax.vmap(step, axis_name="learner")(START, GRADIENTS)
    np.testing.assert_allclose(found, expected, rtol=1e-6, atol=1e-6)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("of", ["gradients", "updates"])
def test_a_linear_rule_does_not_care_what_is_compressed(of):
    gradients = jax.random.normal(jax.random.key(0), (3, 40, 64))
    moved = run_compressed(optax.sgd(0.5), of, gradients)
    expected = run_compressed(optax.identity(), of, gradients)
    np.testing.assert_array_equal(moved, -0.5 * expected)


@pytest.mark.release
def test_adam_moves_weights_as_far_by_compressed_updates_but_not_by_compressed_gradients():
    always_one = jnp.ones((3, 512, 64))
    rule = optax.adam(1.0, b2=0.98)
    far = run_compressed(rule, "updates", always_one)
    near = run_compressed(rule, "gradients", always_one)
    np.testing.assert_allclose(far, -512, atol=32)  # what waits in the residual is missing
    assert jnp.all(jnp.abs(near) < 128)


def run_compressed(rule, of, gradients):
    """How far weights move by gradients [learners, steps, size], of whose size one 32nd is sent."""
    learners = LearnersConfig(number=len(gradients), algorithm="ssgd")
    config = CompressionConfig("scalecom", rate=32.0, dense_steps=0.0, of=of)
    optimizer = distribute(
        optax.with_extra_args_support(rule), learners, config, num_steps=gradients.shape[1]
    )

    def train(gradients):
        def step(carry, gradient):
            params, state = carry
            updates, state = optimizer.update(gradient, state, params)
            return (optax.apply_updates(params, updates), state), None

        start = jnp.zeros(gradients.shape[1])
        return jax.lax.scan(step, (start, optimizer.init(start)), gradients)[0][0]

    return jax.vmap(train, axis_name="learner")(gradients)


@pytest.mark.slow
def test_without_noise_the_loss_is_itself():
    def loss(params, batch, key):
        return jnp.sum(params), {}

    assert noisy_loss(loss, LearnersConfig()) is loss
    noisy = noisy_loss(loss, LearnersConfig(weight_noise=0.1))
    assert noisy(jnp.zeros(5), None, jax.random.key(0))[0] != 0


@pytest.mark.release
def test_gossip_in_eight_bits_is_gossip_up_to_their_rounding(key):
    updates = jax.random.uniform(key, (3, 50))
    config = CompressionConfig(gossip_bits=8)
    optimizer = distribute(RULE, LearnersConfig(number=3), config, num_steps=1)

    def step(gradient):
        return optimizer.update(gradient, optimizer.init(0 * gradient), 0 * gradient)[0]

    error = jax.vmap(step, axis_name="learner")(-updates) - ring(3).matrix(0) @ updates
    assert 1e-4 < jnp.abs(error).max() < 1 / 127


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["sparse", "low_rank"])
def test_two_schemes_give_a_rule_their_optimizers(scheme, key):
    learners, config = LearnersConfig(number=2, algorithm="ssgd"), CompressionConfig(scheme, 10)

    def build(rule):
        return learner_optimizer(rule, lambda: lambda step: 0.1, learners, config, num_steps=9)

    def first_update(optimizer):
        def step(x):
            return optimizer.update(x, optimizer.init(x), x)[0]

        return jax.jit(jax.vmap(step, axis_name="learner"))(jax.random.normal(key, (2, 40, 50)))

    compressor = gossamer.power_sgd() if scheme == "low_rank" else None
    expected = gossamer.sparse_adamw(0.1, weight_decay=0.0, rate=10, compressor=compressor)
    found = build(lambda rate, optimizers=optax: optimizers.adam(rate()))
    np.testing.assert_allclose(first_update(found), first_update(expected), rtol=1e-6)
    with pytest.raises(TypeError, match="`rule` must have an argument `optimizers`"):
        build(lambda rate: optax.adam(rate()))
    with pytest.raises(ValueError, match="call `learner_optimizer`"):
        distribute(RULE, learners, config, num_steps=9)


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["diloco", "muloco", "low_rank_adamw"])
def test_a_scheme_is_the_optimizer_of_its_name(scheme):
    learners, config = LearnersConfig(number=2, algorithm="ssgd"), CompressionConfig(scheme, 20)

    def build(rule):
        return learner_optimizer(rule, lambda: 0.1, learners, config, num_steps=9)

    def program(optimizer):
        weights = jax.ShapeDtypeStruct((40, 50), jnp.float32)
        trace = jax.make_jaxpr(optimizer.update, axis_env=[("learner", 2)])
        return str(trace(weights, jax.eval_shape(optimizer.init, weights), weights))

    found = build(lambda rate, optimizers: optimizers.adamw(rate(), b2=0.9))
    rate = {"sync_every": 3} if scheme == "diloco" else {"rate": 20}
    assert program(found) == program(getattr(gossamer, scheme)(0.1, b2=0.9, **rate))
    with pytest.raises(ValueError, match="replaces AdamW, but this run trains by SGD"):
        build(lambda rate, optimizers: optimizers.sgd(rate()))


@pytest.mark.parametrize(
    ("compression", "learners", "match"),
    [
        ({"scheme": "muloco"}, {"local_steps": 4}, "`learners.local_steps`.*`compression.rate`"),
        ({"scheme": "muloco"}, {"outer_momentum": 0.5}, "`learners.outer_momentum` does not go"),
        ({"scheme": "sparse", "beta": 0.1}, {}, "`compression.beta` does not go.*scheme scalecom"),
        ({"scheme": "sparse", "dense_steps": 0.5}, {}, "`compression.dense_steps` does not go"),
        ({"scheme": "low_rank"}, {"local_steps": 4}, "`learners.local_steps`.*scheme power_sgd"),
        (
            {"gossip_bits": 4},
            {},
            "`compression.gossip_bits` needs synchronous learners that gossip",
        ),
    ],
)
def test_options_that_would_be_ignored_are_refused(compression, learners, match):
    with pytest.raises(ValueError, match=match):
        CompressionConfig(**compression).check(LearnersConfig(algorithm="ssgd", **learners))
