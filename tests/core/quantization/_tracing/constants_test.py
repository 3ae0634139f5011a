"""A mask, a table of sines or a filter bank stays in float exactly while it is one."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.quantization._tracing import constants

from ....arrays import draw

X, KERNEL, LEARNED = draw(4, 128, seed=1), draw(128, 32, seed=2) / 8, draw(128, 128)
ANGLES = np.outer(np.arange(128), 1e4 ** -np.linspace(0, 1, 64))
SINES = np.hstack([np.sin(ANGLES), np.cos(ANGLES)]).astype(np.float32)
MASK = np.tril(np.ones((128, 128), np.float32))
BANK = np.float32(np.maximum(0, 1 - np.abs(np.subtract.outer(range(128), range(128))) / 3))
POSITIONS = np.array([3, 17, 8, 100])
ATOL = 1e-4  # sums of 128 terms in another order, with results of up to 30

KINDS = {
    constants.SINES: SINES,
    constants.MASK: np.float32(np.where(MASK, 0, -np.inf)),
    constants.ONE_HOT: np.eye(128, dtype=np.float32),
    constants.SPARSE: BANK,
    None: LEARNED,
}
BUFFERS = {
    "looked up": (SINES, lambda table, x: x + table[POSITIONS]),
    "added mask": (KINDS[constants.MASK], lambda table, x: jax.nn.softmax(x + table[POSITIONS])),
    "multiplied": (SINES, lambda table, x: x @ table),
    "convolved": (
        SINES,
        lambda table, x: jax.lax.conv(x[..., None], table[..., None], [1], "VALID"),
    ),
    "frozen": (BANK, lambda table, x: x @ jax.lax.stop_gradient(table)),
}


@pytest.mark.parametrize("kind", KINDS)
def test_a_traced_array_is_classified_like_one_at_hand(kind):
    assert constants.classify(KINDS[kind]) == kind
    others = tuple(other for other in KINDS if other not in (kind, None))
    assert not constants.is_among(KINDS[kind], others)
    assert constants.is_among(KINDS[kind], (kind,)) == (kind is not None)


def make_function(use):
    return lambda params, x: (use(params["table"], x), x @ params["kernel"])


@pytest.mark.slow
@pytest.mark.parametrize("name", BUFFERS)
def test_a_buffer_is_exact_without_init_and_quantized_once_it_is_trained(name):
    buffer, use = BUFFERS[name]
    function = make_function(use)
    network = gossamer.quantize(function)
    step = jax.jit(lambda params: jax.vjp(network, params, X)[0][0])
    for table, bits in (buffer, 32), (LEARNED, 4):
        params = {"table": table, "kernel": KERNEL}
        trained = step(params)
        assert np.allclose(trained, use(table, X), atol=ATOL) == (bits == 32)

        restored = gossamer.quantize(function)
        jax.eval_shape(restored, params, X)
        for each in network, restored:
            small = gossamer.pack_model(each, params)
            assert small.report.bits["table"] == bits
            np.testing.assert_allclose(small(X)[0], trained, atol=ATOL)


LOOPS = {
    "scan": lambda step, carry: jax.lax.scan(lambda c, _: (step(c), None), carry, length=2)[0],
    "fori_loop": lambda step, carry: jax.lax.fori_loop(0, 2, lambda _, c: step(c), carry),
    "while_loop": lambda step, carry: jax.lax.while_loop(lambda c: ~c[1].any(), step, carry),
    "checkpoint": lambda step, carry: jax.checkpoint(step)(carry),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["looked up", "multiplied", "frozen"])
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.sampled(0, 6)
def test_a_buffer_that_is_only_ever_a_carry_is_exact(name, loop):
    buffer, use = BUFFERS[name]
    network = gossamer.quantize(make_function(use))

    def step(carry):
        params, _ = carry
        return params, jax.vjp(network, params, X)[0][0]

    start = {"table": buffer, "kernel": KERNEL}, jnp.zeros_like(X)
    _, trained = jax.jit(lambda carry: LOOPS[loop](step, carry))(start)
    np.testing.assert_allclose(trained, use(buffer, X), atol=ATOL)


@pytest.mark.slow
def test_a_table_of_sines_gets_its_gradient():
    function, params = make_function(BUFFERS["multiplied"][1]), {"table": SINES, "kernel": KERNEL}
    found, expected = (
        jax.jit(jax.grad(lambda params, model=model: model(params, X)[0].var()))(params)["table"]
        for model in (gossamer.quantize(function), function)
    )
    np.testing.assert_allclose(found, expected, atol=1e-6)


class Positions(eqx.Module):
    table: jax.Array
    kernel: jax.Array

    def __call__(self, x):
        return (x + self.table[POSITIONS]) @ self.kernel


@pytest.mark.slow
@pytest.mark.parametrize("last", [SINES, LEARNED], ids=["kept", "trained"])
def test_a_module_may_be_loaded_before_or_after_quantize(last):
    def run_with_first_table(first):
        model = gossamer.quantize(Positions(jnp.asarray(first), jnp.asarray(KERNEL)))
        model = eqx.tree_at(lambda model: model.table, model, jnp.asarray(last))
        return jax.jit(lambda model: model(X))(model)

    np.testing.assert_allclose(
        run_with_first_table(SINES), run_with_first_table(LEARNED), atol=ATOL
    )


@pytest.mark.slow
@pytest.mark.parametrize("last", [SINES, LEARNED], ids=["kept", "trained"])
def test_straight_through_is_restored_as_it_trained(last):
    function, params = make_function(BUFFERS["looked up"][1]), {"table": SINES, "kernel": KERNEL}
    tx, restored = (gossamer.straight_through(optax.sgd(1.0), function, X) for _ in range(2))
    gradients = {"table": SINES - last, "kernel": 0 * KERNEL}
    updates, state = jax.jit(tx.update)(gradients, jax.jit(tx.init)(params), params)
    trained = optax.apply_updates(params, updates)["table"]
    assert np.array_equal(trained, SINES) == (last is SINES)
    np.testing.assert_allclose(gossamer.round_weights(restored, state)["table"], trained, atol=ATOL)
