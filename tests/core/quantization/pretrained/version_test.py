"""The quantizer's number changes when its codes do."""

import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.quantization import quantize_pretrained
from gossamer.core.quantization.pretrained import _own_format
from gossamer.core.quantization.pretrained.version import QUANTIZER_VERSION

from ....arrays import draw
from ....held_results import holding


def apply(params, tokens):
    hidden = params["table"][tokens] * params["gain"][None]
    return jnp.tanh(hidden @ params["first"]) @ params["second"]


def quantize(**options):
    """A table, and matrices whose inputs are correlated and have an outlier, so all steps count."""
    params = {"table": draw(128, 64), "first": draw(64, 64, seed=1) / 30}
    params["second"] = draw(64, 64, seed=2) / 8
    params["gain"] = np.where(np.arange(64) == 3, 20, 1).astype(np.float32)
    batches = list(np.random.default_rng(0).integers(0, 128, (3, 48)))
    return quantize_pretrained(apply, params, batches, show_progress=False, **options)


@pytest.mark.release
def test_a_miniature_gets_the_codes_and_the_layout_of_this_number():
    small = quantize()
    holding.check_weights(f"quantizer-{QUANTIZER_VERSION}", small.params)
    layout = QUANTIZER_VERSION, small.report.bits, small.report.bytes
    assert layout == (2, {"table": 4, "first": 4, "second": 4}, 10_752)


@pytest.mark.release
def test_blocks_of_another_quantizer_are_not_resumed(tmp_path, monkeypatch):
    quantize(checkpoints=tmp_path)
    blocks = len([*tmp_path.iterdir()])
    quantize(checkpoints=tmp_path)
    assert len([*tmp_path.iterdir()]) == blocks
    monkeypatch.setattr(_own_format, "QUANTIZER_VERSION", QUANTIZER_VERSION + 1)
    quantize(checkpoints=tmp_path)
    assert len([*tmp_path.iterdir()]) == 2 * blocks
