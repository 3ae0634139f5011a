"""What has no gradient is refused with the remedy, and the remedy works."""

import equinox
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.attribution import gradient_dot, influence_function, self_influence

TRAIN = {"x": np.arange(12.0, dtype=np.float32).reshape(4, 3), "y": np.ones(4, np.float32)}
QUERIES = {name: leaf[:2] for name, leaf in TRAIN.items()}


def squared(predict):
    return lambda params, example: (predict(params, example["x"]) - example["y"]) ** 2


@pytest.mark.release
def test_equinox_modules():
    model = equinox.nn.MLP(3, "scalar", 4, 1, key=jax.random.key(0))
    with pytest.raises(ValueError, match=r"a custom_jvp at \.activation; .*`equinox\.partition"):
        gradient_dot(squared(lambda params, x: params(x)), model, TRAIN, QUERIES)
    arrays, rest = equinox.partition(model, equinox.is_inexact_array)
    loss = squared(lambda params, x: equinox.combine(params, rest)(x))
    scores = gradient_dot(loss, arrays, TRAIN, QUERIES)
    np.testing.assert_allclose(scores[0, 1], scores[1, 0], rtol=1e-5)


@pytest.mark.slow
def test_nnx_modules(nnx):
    model = nnx.Linear(3, 1, rngs=nnx.Rngs(0))
    with pytest.raises(ValueError, match=r"a Linear; .*`flax\.nnx\.split"):
        gradient_dot(squared(lambda params, x: params(x)[0]), model, TRAIN, QUERIES)
    graph, params, rest = nnx.split(model, nnx.Param, ...)
    loss = squared(lambda params, x: nnx.merge(graph, params, rest)(x)[0])
    scores = gradient_dot(loss, params, TRAIN, QUERIES)
    np.testing.assert_allclose(scores[0, 1], scores[1, 0], rtol=1e-5)


@pytest.mark.slow
def test_integers_and_texts():
    loss = squared(lambda params, x: params["w"] @ x)
    params = {"w": jnp.ones(3)}
    with pytest.raises(ValueError, match=r"got int32 at \['n'\], which has no gradient"):
        self_influence(loss, params | {"n": jnp.arange(3)}, TRAIN)
    for texts in (np.array(["a"] * 4), ["a"] * 4, np.array(["a"] * 4, object)):
        with pytest.raises(ValueError, match=r"got text at \['words'\]"):
            self_influence(loss, params, TRAIN | {"words": texts})


@pytest.mark.release
def test_influence_functions_in_half_precision():
    loss = squared(lambda params, x: params["w"] @ x / 10)
    scores = [
        influence_function(loss, {"w": jnp.ones(3, dtype)}, TRAIN, QUERIES, damping=0.1)
        for dtype in ("float32", "bfloat16")
    ]
    np.testing.assert_allclose(scores[1], scores[0], rtol=1e-6)
