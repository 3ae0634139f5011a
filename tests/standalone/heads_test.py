"""The answer that a head takes from a model's output."""

import jax.numpy as jnp
import numpy as np

from gossamer.standalone._heads import Head


def test_a_float16_embedding_is_normalized_though_its_squares_overflow():
    head = Head("embedding", "embedding", normalizes=True)
    found = head.answer(jnp.array([[300, 400], [0, 0]], jnp.float16), {})
    np.testing.assert_array_equal(found, np.float16([[0.6, 0.8], [0, 0]]), strict=True)
