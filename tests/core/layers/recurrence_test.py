import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.layers.recurrence import flip_second, lstm_scan
from gossamer.core.layers.recurrent_quantization import quantize_frames
from gossamer.core.quantization import granularity, learned_clipping, policy, quantizers
from gossamer.core.quantization.tensor import Quantized, dequantize, matmul

from ...arrays import normal
from ...cli._devices.stand_ins import as_on_a_gpu

HIDDEN = {
    "fixed": quantizers.fixed(4),
    "shared": learned_clipping.pact_plus(4, symmetric=True, clip=0.4),
    "per direction": learned_clipping.pact_plus(4, granularity.MATRIX, symmetric=True, clip=0.3),
    "outside only": learned_clipping.pact(4, clip=0.4),
    "asymmetric": learned_clipping.pact_plus(4),
    "lsq": quantizers.lsq(4, granularity.MATRIX),
}


@pytest.fixture
def problem(key):
    """Projected inputs of 6 frames, 2 directions, 4 rows and 3 cells; weights; a first state."""
    keys = jax.random.split(key, 5)
    projected = normal(keys[0], 6, 2, 4, 12)
    recurrent = normal(keys[1], 2, 3, 12)
    state = (
        0.5 * normal(keys[2], 2, 4, 3),
        normal(keys[3], 2, 4, 3),
    )
    return projected, recurrent, state, normal(keys[4], 6, 2, 4, 3)


@pytest.fixture(params=["cpu", "accelerator"])
def either_platform(request, monkeypatch):
    if request.param == "accelerator":
        monkeypatch.setattr(jax.lax, "platform_dependent", as_on_a_gpu)


def plain_scan(projected, recurrent, state, clips, quantizer):
    """The recursion by fake quantization, differentiated automatically."""

    def step(carry, z):
        hidden, cell = carry
        seen = hidden if quantizer is None else quantizer.apply(clips, hidden)
        i, f, g, o = jnp.split(z + seen @ dequantize(recurrent), 4, axis=-1)
        cell = jax.nn.sigmoid(f) * cell + jax.nn.sigmoid(i) * jnp.tanh(g)
        hidden = jax.nn.sigmoid(o) * jnp.tanh(cell)
        return (hidden, cell), hidden

    last, hidden = jax.lax.scan(step, state, projected)
    return hidden, last


def objective(scan, weights):
    def value(*arguments):
        hidden, (last_hidden, last_cell) = scan(*arguments)
        return jnp.sum(weights * hidden) + jnp.sum(jnp.sin(last_hidden)) + jnp.sum(last_cell**2)

    return value


@pytest.mark.release
@pytest.mark.usefixtures("either_platform")
def test_gradient_equals_automatic_differentiation(problem, float64):
    projected, recurrent, state, weights = jax.tree.map(lambda x: x.astype(jnp.float64), problem)
    arguments = projected, recurrent, state
    ours = jax.grad(objective(lambda *a: lstm_scan(*a, {}), weights), argnums=(0, 1, 2))
    plain = jax.grad(objective(lambda *a: plain_scan(*a, {}, None), weights), argnums=(0, 1, 2))
    chex.assert_trees_all_close(
        jax.jit(ours)(*arguments), jax.jit(plain)(*arguments), rtol=1e-10, atol=1e-12
    )


@pytest.mark.release
@pytest.mark.usefixtures("either_platform")
@pytest.mark.parametrize("quantizer", HIDDEN.values(), ids=HIDDEN)
def test_quantized_gradient_equals_automatic_differentiation(problem, quantizer):
    projected, recurrent, state, weights = problem
    clips = quantizer.init(0.3 * normal(jax.random.key(9), 2, 4, 3))
    transform = policy.fake_quantize(
        policy.Policy(weights=((".*", quantizers.sawb_plus(4, granularity.gates(4))),))
    )

    def value(scan):
        def of(projected, recurrent, state, clips):
            codes = transform.codes({"w": recurrent}, {})["w"]
            return objective(lambda *a: scan(*a, quantizer), weights)(
                projected, codes, state, clips
            )

        return of

    arguments = projected, recurrent, state, clips
    (ours, gradients), (plain, expected) = (
        jax.jit(jax.value_and_grad(value(scan), argnums=(0, 1, 2, 3)))(*arguments)
        for scan in (lstm_scan, plain_scan)
    )
    np.testing.assert_allclose(ours, plain, rtol=1e-6)
    # Sums over frames run in another order, and clips sum terms of both signs.
    chex.assert_trees_all_close(gradients, expected, rtol=2e-5, atol=2e-5)
    if clips:
        assert all(jnp.any(leaf != 0) for leaf in jax.tree.leaves(gradients[3]))


@pytest.mark.release
@pytest.mark.parametrize("axis_type", ["Manual", "Explicit"])
def test_unrolled_blocks_and_their_remainder_on_a_sharded_batch(
    key, monkeypatch, float64, axis_type
):
    monkeypatch.setattr(jax.lax, "platform_dependent", as_on_a_gpu)
    keys = jax.random.split(key, 3)
    projected = np.float64(normal(keys[0], 15, 4, 12))  # two blocks of seven frames, and one more
    recurrent, first = np.float64(normal(keys[1], 3, 12)), np.float64(normal(keys[2], 4, 3))

    def gradient(scan):
        def run(projected, recurrent, first):
            return scan(projected, recurrent, (first, 2 * first), {}, None)[0]

        if scan is lstm_scan and axis_type == "Manual":
            run = jax.shard_map(run, in_specs=specs, out_specs=specs[0])
        return jax.jit(jax.grad(lambda *arrays: jnp.sum(jnp.sin(run(*arrays))), (0, 1, 2)))

    specs = jax.P(None, "rows"), jax.P(), jax.P("rows")
    expected = gradient(plain_scan)(projected, recurrent, first)
    with jax.set_mesh(jax.make_mesh((2,), ("rows",), (jax.sharding.AxisType.Explicit,))):
        found = gradient(lstm_scan)(*jax.device_put((projected, recurrent, first), specs))
    chex.assert_trees_all_close(jax.device_get(found), expected, rtol=1e-10, atol=1e-12)


def test_only_valid_frames_of_the_second_direction_are_flipped_and_so_are_gradients():
    frames, lengths = np.arange(48, dtype=np.float32).reshape(3, 4, 2, 2), np.array([4, 3, 0])
    expected = frames.copy()
    for row, length in enumerate(lengths):
        expected[row, :length, 1] = frames[row, :length, 1][::-1]

    @jax.jit
    def flip_and_pull_back(frames, lengths):
        flipped, pull_back = jax.vjp(lambda x: flip_second(x, lengths), frames)
        return flipped, *pull_back(frames)

    for found in flip_and_pull_back(frames, lengths):
        np.testing.assert_array_equal(found, expected)


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.parametrize("quantizer", HIDDEN.values(), ids=HIDDEN)
def test_deployed_codes_give_the_same_bits_for_a_thousand_frames(key, quantizer):
    keys = jax.random.split(key, 3)
    projected = 2 * normal(keys[0], 1000, 2, 3, 32)
    recurrent = normal(keys[1], 2, 8, 32)
    state = (jnp.zeros((2, 3, 8)), jnp.zeros((2, 3, 8)))
    clips = quantizer.init(0.3 * normal(keys[2], 2, 3, 8))
    transform = policy.fake_quantize(
        policy.Policy(weights=((".*", quantizers.sawb_plus(4, granularity.gates(4))),))
    )

    @jax.jit
    def train(recurrent):  # codes are computed in the program, as in training
        codes = transform.codes({"w": recurrent}, {})["w"]
        return lstm_scan(projected, codes, state, clips, quantizer)

    @jax.jit
    def deployed(codes):
        return lstm_scan(projected, codes, state, clips, quantizer)

    codes = policy.deploy(jax.jit(transform.codes)({"w": recurrent}, {}))["w"]
    assert codes.codes.dtype == jnp.int8
    chex.assert_trees_all_equal(deployed(codes), train(recurrent))


@pytest.mark.release
def test_integers_alone_give_the_same_codes(problem):
    """The product of a frame, from int64 codes in numpy."""
    _, recurrent, state, _ = problem
    quantizer = quantizers.fixed(4)
    weight = quantizers.sawb(4, granularity.gates(4)).codes({}, recurrent)
    seen = quantizer.codes({}, state[0])
    exact = np.einsum(
        "dbh,dhz->dbz", np.asarray(seen.codes, np.int64), np.asarray(weight.codes, np.int64)
    )
    expected = exact.astype(np.float32) * (np.float32(seen.scale) * np.asarray(weight.scale))
    np.testing.assert_array_equal(matmul(seen, weight), expected)


@pytest.mark.release
def test_weights_alone_may_be_codes(problem):
    projected, recurrent, state, _ = problem
    codes = quantizers.sawb(4).codes({}, recurrent)
    hidden, _ = lstm_scan(projected, codes, state, {})
    expected, _ = plain_scan(projected, codes, state, {}, None)
    np.testing.assert_allclose(hidden, expected, rtol=1e-5, atol=1e-6)


@pytest.mark.release
def test_frames_have_the_codes_that_the_recursion_saw(problem):
    hidden = jnp.tanh(problem[0][..., :3])
    quantizer = HIDDEN["per direction"]
    clips = {"clip": jnp.array([0.5, 0.8])}
    quantized = quantize_frames(quantizer, clips, hidden)
    for frame in range(len(hidden)):
        np.testing.assert_array_equal(
            quantized.codes[frame], quantizer.codes(clips, hidden[frame]).codes
        )
    assert isinstance(quantized, Quantized)
    assert quantized.scale.shape == (2, 1, 1)


@pytest.mark.slow
def test_a_scale_that_moves_with_the_values_is_refused(problem):
    with pytest.raises(ValueError, match="scale of its own"):
        quantize_frames(quantizers.max_abs(4), {}, problem[0])


@pytest.mark.slow
def test_no_weight_is_rounded_inside_the_loop(problem):
    projected, recurrent, state, _ = problem
    quantizer = quantizers.fixed(4)

    def run(recurrent):
        return lstm_scan(
            projected, quantizers.sawb_plus(4).codes({}, recurrent), state, {}, quantizer
        )

    (loop,) = [eqn for eqn in _equations(jax.make_jaxpr(run)(recurrent).jaxpr) if _is_scan(eqn)]
    rounded = [
        eqn.outvars[0].aval.shape
        for eqn in _equations(loop.params["jaxpr"].jaxpr)
        if eqn.primitive.name == "round"
    ]
    assert rounded == [(2, 4, 3)]  # the hidden state, and no weight [2, 3, 12]


def _is_scan(eqn):
    return eqn.primitive.name == "scan"


def _equations(jaxpr):
    """All equations of a program and of the programs within it."""
    for eqn in jaxpr.eqns:
        yield eqn
        for value in eqn.params.values():
            inner = getattr(value, "jaxpr", value)
            if hasattr(inner, "eqns"):
                yield from _equations(inner)


@pytest.mark.release
def test_bfloat16_weights_leave_cells_and_gradients_in_float32(problem):
    projected, recurrent, state, weights = problem

    def gradients(dtype):
        def value(projected, recurrent):
            hidden, last = lstm_scan(projected, recurrent.astype(dtype), state, {})
            assert hidden.dtype == last[1].dtype == jnp.float32
            return jnp.vdot(hidden, weights)

        return jax.jit(jax.grad(value, argnums=(0, 1)))(projected, recurrent)

    half, single = gradients(jnp.bfloat16), gradients(jnp.float32)
    chex.assert_trees_all_equal_dtypes(half, single)
    chex.assert_trees_all_close(half, single, atol=0.05)
    assert any(np.any(a != b) for a, b in zip(half, single, strict=True))


@pytest.mark.release
@pytest.mark.usefixtures("either_platform")
@pytest.mark.parametrize("quantizer", [None, HIDDEN["lsq"]], ids=["float", "quantized"])
def test_gradients_in_bfloat16_are_close_to_automatic_differentiation(problem, quantizer):
    projected, recurrent, state, weights = problem
    projected, recurrent = (jnp.asarray(x, jnp.bfloat16) for x in (projected, recurrent / 2))
    clips = quantizer.init(state[0]) if quantizer else {}

    def gradients(scan, dtype):
        def value(projected, recurrent, state, clips):
            weight = (
                quantizers.sawb(4).codes({}, recurrent) if quantizer else recurrent.astype(dtype)
            )
            return objective(scan, weights)(
                projected.astype(dtype), weight, state, clips, quantizer
            )

        floats = jnp.float32(projected), jnp.float32(recurrent)
        return jax.tree.leaves(jax.jit(jax.grad(value, (0, 1, 2, 3)))(*floats, state, clips))

    half, single = gradients(lstm_scan, jnp.bfloat16), gradients(plain_scan, jnp.float32)
    for found, expected in zip(half, single, strict=True):
        # Some roundings of 2**-9 in each of six frames.
        assert np.linalg.norm(found - expected) < 0.02 * np.linalg.norm(expected)
