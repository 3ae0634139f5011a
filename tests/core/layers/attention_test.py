import jax
import numpy as np
import pytest

from gossamer.core.layers.attention import attend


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
