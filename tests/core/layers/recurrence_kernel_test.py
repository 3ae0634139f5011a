"""Training in machine code against XLA's recursion, for each set of instructions that runs here."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.kernels.cpp import calls, library
from gossamer.core.layers.recurrence import run_lstm
from gossamer.core.layers.recurrent_quantization import suits_kernel
from gossamer.core.quantization import granularity, learned_clipping, quantizers
from gossamer.core.quantization.policy import Policy, fake_quantize
from gossamer.core.quantization.tensor import Quantized
from gossamer.speech.networks.lstm import LSTM

from ...arrays import draw

HIDDEN = {
    "float": None,
    "fixed": quantizers.fixed(4),
    "shared": learned_clipping.pact_plus(4, symmetric=True, clip=0.4),
    "per direction": learned_clipping.pact_plus(8, granularity.MATRIX, symmetric=True, clip=0.3),
    "asymmetric": learned_clipping.pact_plus(4),
}
pytestmark = pytest.mark.skipif(library.load() is None, reason="no C++ compiler was there")


def compare(hidden=None, weights=None, *, size=35, bidirectional=True):
    """Values and gradients of a batch with rows of every length, one of them empty."""
    sites = (("hidden", hidden),) if hidden else ()
    rules = Policy(weights=(("kernel|recurrent", weights),) if weights else (), activations=sites)
    layer = LSTM(size, bidirectional=bidirectional, policy=rules)
    inputs, lengths = draw(9, 21, 5, seed=0), np.linspace(0, 21, 9).astype(int)
    paddings = np.float32(np.arange(21) >= lengths[:, None])
    state = tuple(0.5 * draw(2, 1 + bidirectional, 9, size, seed=1))
    variables = layer.init(jax.random.key(0), inputs, paddings)

    def value(variables, inputs, state, deterministic):
        codes = fake_quantize(rules).codes(variables["params"], {})
        options = {"state": state, "deterministic": deterministic}
        hidden, last = layer.apply(variables | {"params": codes}, inputs, paddings, **options)
        return jnp.sum(jnp.sin(3 * hidden)) + jnp.vdot(*last), (hidden, last)

    differentiate = jax.jit(jax.grad(value, (0, 1, 2), has_aux=True), static_argnums=3)
    operands = variables, inputs, state
    chex.assert_trees_all_close(
        differentiate(*operands, False), differentiate(*operands, True), rtol=3e-5, atol=3e-5
    )


@pytest.mark.release
@pytest.mark.parametrize("hidden", HIDDEN.values(), ids=HIDDEN)
def test_training_is_that_of_xla(hidden):
    compare(hidden, quantizers.sawb_plus(4, granularity.gates(4)))


@pytest.mark.release
@pytest.mark.parametrize("name", library.SETS)
def test_every_set_of_instructions(name):
    code = library.load(name)
    if code is None or not library.load("plain").runs(name.encode()):
        pytest.skip("for another processor")
    try:
        calls.use(code)
        compare(bidirectional=False)
        compare(HIDDEN["fixed"])
    finally:
        calls.use(library.load())


@pytest.mark.slow
def test_other_layers_are_left_to_xla():
    """Products of long rows of codes, that float32 does not hold, and weights in 16 bits."""
    state = (jnp.zeros((2, 1, 2000)),) * 2
    weight = jax.ShapeDtypeStruct((2, 2000, 8000), jnp.float32)
    codes = Quantized(weight, jnp.zeros([]), 8, 128)
    assert suits_kernel(codes, state, {}, None)
    assert not suits_kernel(codes, state, {}, quantizers.fixed(8))
    half = jax.ShapeDtypeStruct(weight.shape, jnp.bfloat16)
    assert not suits_kernel(half, state, {}, None)


@pytest.mark.release
def test_learners_are_mapped_over():
    layer = LSTM(7, bidirectional=True)
    inputs = draw(3, 4, 12, 5, seed=0)
    variables = jax.vmap(layer.init, (0, None))(jax.random.split(jax.random.key(0), 3), inputs[0])

    def value(variables, inputs):
        return jnp.sum(layer.apply(variables, inputs, deterministic=False)[0] ** 2)

    together = jax.jit(jax.vmap(jax.grad(value)))(variables, inputs)
    for i in range(3):
        own = jax.tree.map(lambda x, i=i: x[i], variables)
        alone = jax.jit(jax.grad(value))(own, inputs[i])
        mapped = jax.tree.map(lambda x, i=i: x[i], together)
        chex.assert_trees_all_close(mapped, alone, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("length", "size"), [(4, 2), (-1, 2), (3, 1)])
def test_lengths_and_arrays_that_do_not_fit_are_refused(length, size):
    assert calls.register()
    state = (jnp.zeros((2, 1, 2)),) * 2
    operands = jnp.zeros((1, 3, 2, 8)), jnp.zeros((2, size, 8)), jnp.array([length])
    with pytest.raises(Exception, match="do not fit each other"):
        jax.block_until_ready(run_lstm(*operands, state, {}, is_training=True))
