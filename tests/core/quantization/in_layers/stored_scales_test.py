"""Unpacked weights return to their stored codes, and train on within the same levels."""

import jax
import numpy as np
import pytest

from gossamer.core.quantization import CHANNEL, Policy, gates, groups, learned_clipping, quantizers
from gossamer.core.quantization.in_layers import stored_scales
from gossamer.core.quantization.tensor import dequantize

from ....arrays import draw

QUANTIZERS = [
    quantizers.sawb(3, gates(4)),
    learned_clipping.pact_plus(4, CHANNEL),
    quantizers.sawb_plus(2),
    quantizers.max_abs(4, groups(8)),
    quantizers.lsq(4),
]


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("quantizer", QUANTIZERS)
def test_the_stored_grid_stays(quantizer):
    @jax.jit
    def round_trip(weight):
        packed = quantizer.codes(quantizer.init(weight), weight)
        clips = stored_scales.collect(Policy((("kernel", quantizer),)), {"kernel": packed})[
            "kernel"
        ]

        def quantize(clips, weight):
            return stored_scales.quantize(quantizer, clips, weight)

        start = dequantize(packed)
        gradients = jax.grad(lambda *x: dequantize(quantize(*x)).sum(), (0, 1))(clips, start / 2)
        return packed, quantize(clips, start), quantize(clips, 100 * weight), gradients

    packed, again, grown, (by_clips, by_weight) = round_trip(draw(2, 32, 16))
    jax.tree.map(np.testing.assert_array_equal, again, packed)
    assert np.ptp(grown.codes, axis=-2).max() < 2**quantizer.bits
    assert not any(np.any(x) for x in by_clips.values())
    np.testing.assert_allclose(by_weight, 1, rtol=1e-6)
