"""The derivatives are those that JAX derives for its own convolution."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.quantization.cpu_convolution import cpu_convolution


def plain(x, kernel, stride, padding):
    layout = ("NHWC", "HWIO", "NHWC")
    return jax.lax.conv_general_dilated(
        x, kernel, (stride, stride), [(padding, padding)] * 2, dimension_numbers=layout
    )


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("shape", "stride", "padding"),
    [((3, 3, 6, 5), 1, 1), ((3, 3, 3, 5), 2, 1), ((2, 4, 5, 5), 3, 0), ((1, 1, 6, 2), 1, 2)],
)
@pytest.mark.parametrize("cached", [0, 2**20])
def test_first_and_second_derivatives(shape, stride, padding, cached, monkeypatch):
    monkeypatch.setattr("gossamer.core.quantization.cpu_convolution._CACHED", cached)
    draw = np.random.default_rng(0).integers  # small integers, whose sums are exact
    at, along = (
        tuple(draw(-2, 3, each).astype(np.float32) for each in ((2, 7, 8, shape[2]), shape))
        for _ in range(2)
    )

    @jax.jit(static_argnums=0)
    def derivatives(convolve, at, along):
        def run(x, kernel):
            return convolve(x, kernel, stride, padding)

        gradient = jax.grad(lambda *operands: jnp.sum(run(*operands) ** 2), (0, 1))
        return jax.jvp(run, at, along), jax.jvp(gradient, at, along)

    chex.assert_trees_all_equal(*(derivatives(f, at, along) for f in (cpu_convolution, plain)))
