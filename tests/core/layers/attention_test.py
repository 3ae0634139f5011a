import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.special

from gossamer.core.kernels.cpp import calls, library
from gossamer.core.layers.attention import attend, attend_relative


@pytest.mark.release
@pytest.mark.parametrize("queries", [1, 5])
def test_outputs_and_gradients_are_those_of_jax(key, queries):
    query, keys, values = jax.random.normal(key, (3, 2, 5, 3, 4))
    visible = jax.random.bernoulli(key, 0.6, (2, queries, 5)).at[..., 0].set(True)

    def expected(*parts):
        return jax.nn.dot_product_attention(*parts, mask=visible[:, None]).reshape(2, 5, 12)

    def differentiate(function):
        outputs, backward = jax.vjp(function, query, keys, values)
        return outputs, *backward(outputs)

    found = differentiate(lambda *parts: attend(*parts, visible))
    for ours, theirs in zip(found, differentiate(expected), strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-5)  # sums of some twenty float32 terms


def by_hand(query, key, value, visible):
    query, key, value = (np.asarray(x, np.float64) for x in (query, key, value))
    scores = np.einsum("bqhd,bkhd->bhqk", query, key) / query.shape[-1] ** 0.5
    weights = scipy.special.softmax(np.where(visible[:, None], scores, -np.inf), axis=-1)
    return np.einsum("bhqk,bkhd->bqhd", weights, value).reshape(*query.shape[:2], -1)


@pytest.fixture(params=library.SETS)
def instructions(request):
    """Each build of the kernel that runs here."""
    plain = library.load("plain")
    if (
        not calls.register()
        or not plain.runs(request.param.encode())
        or not library.load(request.param)
    ):
        pytest.skip("this set of instructions is not built or does not run here")
    calls.use(library.load(request.param))
    yield
    calls.use(library.load())


# Integers of 13 bits put an error of about 1e-3 on scores of this size, and so on the outputs.
@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "error"), [(jnp.float32, 1e-5), (jnp.bfloat16, 5e-3)])
@pytest.mark.parametrize(
    ("queries", "keys", "masks", "size", "heads_first"),
    [
        (1, 77, 1, 64, True),
        (5, 200, 5, 128, False),
        (37, 131, 37, 64, True),
        (600, 70, 1, 128, False),
    ],
)
def test_the_kernel_gives_the_formula(
    instructions, dtype, error, queries, keys, masks, size, heads_first
):
    random = np.random.default_rng(0)
    query = 2 * random.normal(size=(2, queries, 3, size)).astype(np.float32)
    key, value = random.normal(size=(2, 2, keys, 3, size)).astype(dtype)
    visible = (random.random((2, masks, keys)) < 0.6) & (np.arange(keys) < keys - 9)[None, None]
    stored = [x.swapaxes(1, 2) if heads_first else x for x in (key, value)]
    lowered = attend.lower(query, *stored, visible, heads_first=heads_first)
    assert "gossamer_attention" in lowered.as_text()
    found = attend(query, *stored, visible, heads_first=heads_first)
    np.testing.assert_allclose(found, by_hand(query, key, value, visible), atol=error)


@pytest.mark.slow
@pytest.mark.parametrize("queries", [1, 20])
@pytest.mark.parametrize("spoiled", range(3))
def test_nan_is_not_hidden(queries, spoiled):
    arrays = [np.ones((1, queries, 1, 64), np.float32), *np.ones((2, 1, 9, 1, 64), jnp.bfloat16)]
    arrays[spoiled][0, 0, 0, 3] = np.nan
    assert np.isnan(attend(*arrays, np.ones((1, 9), bool))[0, 0, 3])


@pytest.mark.release
def test_the_kernel_is_mapped_differentiated_and_left_out_elsewhere(key):
    arrays, visible = jax.random.normal(key, (3, 2, 2, 12, 1, 64)), jnp.tri(12, dtype=bool)

    def total(query, keys, values, function=attend):
        return jnp.sum(jax.vmap(function, (0, 0, 0, None))(query, keys, values, visible) ** 2)

    def theirs(*parts):
        return jax.nn.dot_product_attention(*parts[:3], is_causal=True)

    np.testing.assert_allclose(total(*arrays), total(*arrays, theirs), rtol=1e-5)
    gradient = jax.grad(total, argnums=1)
    np.testing.assert_allclose(gradient(*arrays), gradient(*arrays, theirs), atol=1e-4)
    exported = jax.export.export(jax.jit(total), platforms=["tpu"])(*arrays)
    assert "custom_call" not in exported.mlir_module()


def relative_by_hand(xp, query, key, value, visible, distance_query, distance_keys):
    frames = np.arange(query.shape[1])
    by_pair = distance_keys[frames[None] - frames[:, None] + len(distance_keys) // 2]
    scores = xp.einsum("bqhd,bkhd->bhqk", query, key)
    scores += xp.einsum("bqhd,qkhd->bhqk", distance_query, by_pair)
    weights = xp.exp(scores / query.shape[-1] ** 0.5) * visible[:, None]
    mixed = xp.einsum("bhqk,bkhd->bqhd", weights / weights.sum(-1, keepdims=True), value)
    return mixed.reshape(*query.shape[:2], -1)


def draw_relative(frames, size, spare):
    random = np.random.default_rng(0)
    query, key, value, distance_query = random.normal(size=(4, 2, frames, 3, size)).astype("f")
    distance_keys = random.normal(size=(2 * (frames + spare) - 1, 3, size)).astype("f")
    visible = np.arange(frames)[None, None] < np.array([frames, frames // 3 + 1])[:, None, None]
    return query, key, value, visible, distance_query, distance_keys


@pytest.mark.slow
@pytest.mark.parametrize(("frames", "size", "spare"), [(1, 32, 0), (53, 40, 9), (7, 8, 2)])
def test_relative_positions_give_the_formula(instructions, frames, size, spare):
    arrays = draw_relative(frames, size, spare)
    assert ("gossamer_attention" in attend_relative.lower(*arrays).as_text()) == (size >= 32)
    np.testing.assert_allclose(attend_relative(*arrays), relative_by_hand(np, *arrays), atol=2e-5)


@pytest.mark.release
def test_relative_positions_are_mapped_differentiated_and_checked():
    *others, distance_keys = draw_relative(5, 32, 1)

    def total(distance_keys, function):
        return jnp.sum(jax.vmap(lambda keys: function(*others, keys))(distance_keys) ** 2)

    two = np.stack([distance_keys, -distance_keys])
    found = jax.value_and_grad(total)(two, attend_relative)
    expected = jax.value_and_grad(total)(two, lambda *x: relative_by_hand(jnp, *x))
    jax.tree.map(
        lambda *pair: np.testing.assert_allclose(*pair, rtol=1e-5, atol=1e-4), found, expected
    )
    np.testing.assert_allclose(total(two, attend_relative), expected[0], rtol=1e-5)
    with pytest.raises(ValueError, match="at least 9, got 7"):
        attend_relative(*others, distance_keys[:7])
