"""Sums of shifted images against XLA's own convolution."""

import functools

import jax
import numpy as np
import pytest

from gossamer.core import depthwise
from gossamer.core.quantization import deployed

CASES = [  # image, kernel, options
    ((2, 9, 4), (4, 1, 3), {"dimension_numbers": ("NWC", "OIW", "NCW"), "padding": "SAME"}),
    ((2, 4, 7, 6), (8, 1, 3, 2), {"window_strides": (2, 3), "padding": [(1, 2), (-1, 0)]}),
    ((1, 4, 5, 5), (4, 1, 2, 3), {"lhs_dilation": (2, 1), "rhs_dilation": (1, 2)}),
    ((1, 4, 2), (4, 1, 3), {}),  # the kernel is wider than the image
]


def arrange(image, kernel, options):
    random, axes = np.random.default_rng(0), len(image) - 2
    defaults = {"window_strides": (1,) * axes, "padding": [(0, 0)] * axes, "feature_group_count": 4}
    return [random.normal(size=x).astype(np.float32) for x in (image, kernel)], defaults | options


@pytest.mark.release
@pytest.mark.parametrize("case", CASES)
def test_outputs_and_gradients_are_those_of_xla(case):
    arrays, options = arrange(*case)

    def differentiate(convolve):
        outputs, backward = jax.vjp(functools.partial(convolve, **options), *arrays)
        return outputs, *(backward(outputs) if outputs.size else ())

    found = jax.jit(lambda: differentiate(depthwise.convolve))()
    for ours, theirs in zip(found, differentiate(jax.lax.conv_general_dilated), strict=True):
        assert ours.shape == theirs.shape
        np.testing.assert_allclose(ours, theirs, rtol=1e-5, atol=1e-4)


@pytest.mark.slow
def test_a_deployed_function_takes_the_sum_on_a_cpu_alone():
    (x, kernel), options = arrange(*CASES[1])
    function = jax.jit(
        deployed(lambda kernel, x: jax.lax.conv_general_dilated(x, kernel, **options))
    )
    for platform, convolves in ("cpu", False), ("tpu", True):
        lowered = function.trace(kernel, x).lower(lowering_platforms=(platform,))
        assert ("stablehlo.convolution" in lowered.as_text()) == convolves
