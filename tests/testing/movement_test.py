"""Each assertion about training passes a right optimizer and fails wrong ones, at any precision."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer import testing
from gossamer.testing import movement, training

DRAW = np.random.default_rng(0).normal
START = {"kernel": np.float32(DRAW(0, 0.02, (32, 32))), "bias": np.zeros(32, np.float32)}
ROWS = np.float32(DRAW(size=(16, 32)))
# The dtype of the loss, and a learning rate whose steps are below the absolute tolerance for it.
PRECISIONS = {"bfloat16": (jnp.bfloat16, 3e-4), "float32": (jnp.float32, 1e-6)}
FAULTS = {  # transforms that spoil an optimizer's updates
    "no update": optax.scale(0),
    "twice the rate": optax.scale(2),
    "a tenth too little": optax.scale(0.9),
    "uphill": optax.scale(-1),
    "frozen bias": optax.freeze({"kernel": False, "bias": True}),
}
DIFFERS = "of the distance moved"


def mean_square(params, rows):
    params = optax.tree.cast(params, rows.dtype)
    return ((rows @ params["kernel"] + params["bias"][None] - rows) ** 2).mean()


def make_step(optimizer, loss_of=mean_square):
    def step(params, state, rows):
        loss, gradient = jax.value_and_grad(loss_of)(params, rows)
        updates, state = optimizer.update(gradient, state, params)
        return optax.apply_updates(params, updates), state, loss

    return step


def make_train(rows, num_steps, loss_of=mean_square, start=START):
    def train(optimizer, wrap):
        step = jax.jit(wrap(make_step(optimizer, loss_of)))
        params, state, loss = start, optimizer.init(start), None
        for _ in range(num_steps):
            params, state, loss = jax.block_until_ready(step(params, state, rows))
        return params, loss

    return train


@pytest.fixture
def options():
    return {"mesh": gossamer.make_mesh((2,), ("data",)), "batch": "rows"}


@pytest.mark.release
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("precision", PRECISIONS)
def test_assert_same_training_fails_a_wrong_optimizer(precision, fault, options):
    dtype, rate = PRECISIONS[precision]
    wrong = optax.chain(gossamer.sparse_adamw(rate, rate=1), FAULTS[fault])
    with pytest.raises(AssertionError, match="differs from training with the `plain`"):
        testing.assert_same_training(
            make_train(ROWS.astype(dtype), 3), optax.adamw(rate), wrong, **options
        )


@pytest.mark.release
def test_assert_same_training_tells_rates_apart_with_a_bfloat16_loss(options):
    def check(factor, **tolerances):
        optimizers = optax.adamw(3e-4), gossamer.sparse_adamw(factor * 3e-4, rate=1)
        train = make_train(ROWS.astype(jnp.bfloat16), 3)
        testing.assert_same_training(train, *optimizers, **options, **tolerances)

    check(1)
    with pytest.raises(AssertionError, match=f"(?s){DIFFERS}.*kernel.*moved by 0 in place of"):
        check(0)
    check(0, atol=1e-2)  # the user's own choice


@pytest.mark.release
@pytest.mark.parametrize("eps", [1e-8, 1e-3])
@pytest.mark.parametrize("precision", PRECISIONS)
def test_assert_same_training_passes_attention_whose_key_bias_learns_noise(precision, eps, options):
    dtype, rate = PRECISIONS[precision]
    attention, norm = nn.MultiHeadAttention(2, dtype=dtype), nn.LayerNorm(dtype=dtype)
    model = nn.Sequential([attention, norm, nn.gelu, nn.Dense(32, dtype=dtype)])
    rows = ROWS.reshape(4, 4, 32).astype(dtype)
    start = jax.jit(model.init)(jax.random.key(0), rows)
    train = make_train(rows, 3, lambda x, rows: ((model.apply(x, rows) - rows) ** 2).mean(), start)
    optimizers = optax.adamw(rate, eps=eps), gossamer.sparse_adamw(rate, eps=eps, rate=1)
    testing.assert_same_training(train, *optimizers, **options)


@pytest.mark.release
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("method", ["local_steps", "dpsgd"])
def test_assert_same_first_step_fails_a_wrong_optimizer(method, fault, options, monkeypatch):
    train = make_train(ROWS.astype(jnp.bfloat16), 1, lambda *x: mean_square(*x) / 100)
    testing.assert_same_first_step(train, **options)
    right = getattr(training, method)

    def wrong(inner, *arguments, **keywords):
        return right(optax.chain(inner, FAULTS[fault]), *arguments, **keywords)

    monkeypatch.setattr(training, method, wrong)
    with pytest.raises(AssertionError, match=DIFFERS):
        testing.assert_same_first_step(train, **options)


@pytest.mark.release
@pytest.mark.parametrize("fault", FAULTS)
def test_assert_same_on_devices_fails_an_optimizer_that_is_wrong_on_devices(fault):
    right = gossamer.sparse_adamw(3e-4, rate=1)

    def check(on_devices):
        def step(params, rows):
            optimizer = on_devices if jax.sharding.get_abstract_mesh().manual_axes else right
            params, _, loss = make_step(optimizer)(params, optimizer.init(params), rows)
            return params, loss

        arguments = gossamer.replicate(START, 2), ROWS.reshape(2, 8, 32).astype(jnp.bfloat16)
        testing.assert_same_on_devices(lambda wrap: wrap(step)(*arguments), 2)

    check(right)
    with pytest.raises(AssertionError, match=DIFFERS):
        check(optax.chain(right, FAULTS[fault]))


@pytest.mark.release
def test_assert_sends_at_most_fails_an_optimizer_that_does_not_compress(options):
    tx = gossamer.across_nodes(gossamer.sparse_adamw(1e-3, rate=1), options["mesh"])
    step = jax.jit(gossamer.per_node(make_step(tx), **options))
    traffic = gossamer.measure_traffic(step, START, tx.init(START), ROWS, mesh=options["mesh"])
    with pytest.raises(AssertionError, match="exceeds the bound"):
        testing.assert_sends_at_most(traffic, share_of_dense=1 / 2)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_start_records_sharded_and_donated_weights_silently(kind, capfd):
    types = (getattr(jax.sharding.AxisType, kind),) * 2
    mesh = jax.make_mesh((2, 2), ("data", "fsdp"), axis_types=types)
    weights = jax.device_put(START["kernel"], jax.NamedSharding(mesh, jax.P(None, "fsdp")))
    start = movement.Start()
    step = jax.jit(start.record(lambda x: x + 1), donate_argnames="x")
    with jax.set_mesh(mesh):
        result = step(jax.block_until_ready(step(weights)))
    jax.effects_barrier()
    assert result.sharding.spec == jax.P(None, "fsdp")
    np.testing.assert_array_equal(start.find_nearest(np.asarray(result)), START["kernel"])
    assert "rematerialization" not in capfd.readouterr().err
