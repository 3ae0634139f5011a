"""Sparse AdamW and SGD: their equations in NumPy, their dense limit, and what they learn."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core import learners
from gossamer.core.gossip import gossip
from gossamer.core.training import step as training

N, RATE, STEPS = 4, 16, 3
SHAPES = {"bias": (7,), "kernel": (4, 8, 40), "scale": (), "vector": (1200,)}
SMALL = "bias", "scale"
PARAMS = {name: np.full(shape, 0.5, np.float32) for name, shape in SHAPES.items()}
DRAW = np.random.default_rng(0).standard_normal
GRADIENTS = {name: DRAW((N, STEPS, *shape), np.float32) for name, shape in SHAPES.items()}


def updates_of(optimizer, gradients=GRADIENTS, engine="vmap", params=PARAMS):
    """The updates [learners, steps, ...] at fixed parameters."""

    def run(gradients):
        def step(state, gradient):
            return optimizer.update(gradient, state, params)[::-1]

        return jax.lax.scan(step, optimizer.init(params), gradients)[1]

    return jax.device_get(learners.parallelize(run, N, engine=engine)(gradients))


def assert_close(found, expected, names=SHAPES):
    for name in names:
        np.testing.assert_allclose(found[name], expected[name], rtol=2e-5, atol=1e-6, err_msg=name)


@pytest.mark.sampled(0, 0, always=["False"])
@pytest.mark.parametrize("low_rank", [False, True])
def test_adamw_follows_its_equations(low_rank):
    link = gossamer.low_rank(RATE) if low_rank else gossamer.scalecom(RATE)
    compressor = gossamer.power_sgd() if low_rank else None
    options = {"b2": 0.9, "weight_decay": 0.2}
    found = updates_of(gossamer.sparse_adamw(0.1, rate=RATE, compressor=compressor, **options))
    assert_close(found, updates_of(optax.chain(link, optax.adamw(0.1, **options))), SMALL)
    arrivals = updates_of(link)
    for name in ("kernel", "vector"):
        rows = columns = 0.0
        for step, arrival in enumerate(arrivals[name][0]):
            matrix = arrival.reshape(-1, arrival.shape[-1]).astype(np.float64)
            rows = 0.9 * rows + 0.1 * (matrix**2).mean(1)
            columns = 0.9 * columns + 0.1 * (matrix**2).mean(0)
            moments = np.outer(rows, columns) / rows.mean() / (1 - 0.9 ** (step + 1))
            direction = np.clip(1.5 * matrix / (np.sqrt(moments) + 1e-8), -4, 4)
            direction /= max(1, np.sqrt(np.mean(direction**2)))
            expected = -0.1 * (direction + 0.2 * 0.5)
            np.testing.assert_allclose(found[name][0, step].ravel(), expected.ravel(), atol=1e-5)


def test_sgd_moves_at_once_as_far_as_a_momentum_would_in_the_end():
    found = updates_of(gossamer.sparse_sgd(0.1, 0.75, rate=RATE))
    link = gossamer.scalecom(RATE)
    assert_close(found, updates_of(optax.chain(link, optax.sgd(0.1, 0.75))), SMALL)
    assert_close(found, updates_of(optax.chain(link, optax.sgd(0.4))), ("kernel", "vector"))


@pytest.mark.release
@pytest.mark.parametrize("options", [{"rate": 1}, {"dense": True}, {"axis_name": None}])
def test_without_compression_they_are_those_of_optax(options):
    mean = gossip.all_reduce(options.get("axis_name", "learner"))
    mask = {name: name == "kernel" for name in SHAPES}
    adamw = optax.linear_schedule(0.1, 0.0, 4), 0.8, 0.9, 1e-3, 1e-4, None, 0.3, mask
    found = updates_of(gossamer.sparse_adamw(*adamw, nesterov=True, **options))
    assert_close(found, updates_of(optax.chain(mean, optax.adamw(*adamw, nesterov=True))))
    found = updates_of(gossamer.sparse_sgd(0.1, 0.9, True, **options))
    assert_close(found, updates_of(optax.chain(mean, optax.sgd(0.1, 0.9, True))))


@pytest.mark.release
@pytest.mark.parametrize("engine", ["shard_map", "pmap"])
def test_devices_agree_with_each_other_and_with_the_simulation(engine):
    optimizer = gossamer.sparse_adamw(0.1, rate=RATE)
    found = updates_of(optimizer, engine=engine)
    assert all((x == x[:1]).all() for x in found.values())
    assert_close(found, updates_of(optimizer))


@pytest.mark.release
def test_half_precision_and_gradients_of_zero_or_nan_give_finite_updates():
    gradients = optax.tree.cast(GRADIENTS, jnp.bfloat16)
    gradients = {name: x.copy() for name, x in jax.device_get(gradients).items()}
    gradients["kernel"][:, 0] = 0
    gradients["vector"][1, 1, 5] = np.nan
    params = optax.tree.cast(PARAMS, jnp.bfloat16)
    found = updates_of(gossamer.sparse_adamw(0.1, rate=RATE), gradients, params=params)
    assert all(
        x.dtype == jnp.bfloat16 and np.isfinite(x.astype("f4")).all() for x in found.values()
    )


def test_learners_are_known_to_be_equal_also_in_a_partition():
    def distance(second):
        parts = {"first": gossamer.sparse_adamw(0.1), "second": second}
        optimizer = optax.partition(parts, ["first", "second"])

        def measure(x):
            state = training.init_state([x, x], optimizer, jax.random.key(0))
            return training.sampled_consensus_distance(state, 1, "learner")

        return jax.vmap(measure, axis_name="learner")(jnp.array([1.0, 3.0]))[0]

    assert distance(gossamer.sparse_sgd(0.1)) == 0  # without a message, or it would be 2
    assert distance(optax.sgd(0.1)) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "error", "match"),
    [
        ({"rate": 0.01}, ValueError, "`rate` must be at least 1"),
        ({"rate": {"kernel": 10}}, TypeError, "`rate` must be one number"),
        ({"compressor": gossamer.low_rank(10)}, TypeError, r"compressor=gossamer.power_sgd\(\)"),
        ({"compressor": gossamer.power_sgd}, TypeError, r"compressor=gossamer.power_sgd\(\)"),
        ({"momentum": 1.0}, ValueError, "`momentum` must be at least 0 and below 1"),
    ],
)
def test_bad_arguments_are_refused_at_once(options, error, match):
    with pytest.raises(error, match=match):
        gossamer.sparse_sgd(0.1, **options)


def final_loss(optimizer, steps, distance):
    """Of a network that learns a teacher's outputs, from weights `distance` away from those."""
    keys = jax.random.split(jax.random.key(0), 4)
    teacher = list(jax.random.normal(keys[0], (2, 64, 64)) / 8)
    noise = jax.random.normal(keys[1], (2, 64, 64)) / 8
    start = [
        (1 - distance**2) ** 0.5 * x + distance * y for x, y in zip(teacher, noise, strict=True)
    ]

    def loss(weights, x):
        student, target = (jax.nn.relu(x @ first) @ second for first, second in (weights, teacher))
        return jnp.mean((student - target) ** 2)

    def step(carry, x):
        updates, state = optimizer.update(jax.grad(loss)(carry[0], x), carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), state), None

    def train(batches):
        weights = jax.lax.scan(step, (start, optimizer.init(start)), batches)[0][0]
        return loss(weights, jax.random.normal(keys[2], (1000, 64)))

    return learners.parallelize(train, N)(jax.random.normal(keys[3], (N, steps, 16, 64)))[0]


@pytest.mark.release
@pytest.mark.parametrize(
    ("steps", "distance", "peak", "low_rank"),
    [(64, 0.3, 2e-3, False), (400, 1.0, 1e-2, False), (400, 1.0, 1e-2, True)],
)
def test_they_learn_more_than_a_momentum_behind_the_residual(steps, distance, peak, low_rank):
    schedule = optax.warmup_cosine_decay_schedule(0.0, peak, steps // 10, steps)
    link = gossamer.low_rank(100) if low_rank else gossamer.scalecom(100)
    compressor = gossamer.power_sgd() if low_rank else None
    loss = functools.partial(final_loss, steps=steps, distance=distance)
    ours = loss(gossamer.sparse_adamw(schedule, rate=100, compressor=compressor))
    assert ours < 0.95 * loss(optax.chain(link, optax.adamw(schedule)))
