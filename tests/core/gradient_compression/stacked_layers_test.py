"""Stacked layers and experts are told from attention heads and convolutions."""

import pytest

from gossamer.core.gradient_compression.stacked_layers import find_stacking_axes

# Shapes of a model. Negative lengths mark the axes that stack.
MODELS = {
    "flat": {"norm": (-20, 256), "qkv": (-20, 256, 3, 2, 128), "up": (-20, 256, 1024), "g": (256,)},
    "one stack": {"first": (100, 64), "stack": (-12, 64, 64), "last": (64, 100)},
    "nn.scan": {"ScanBlock_0/a/kernel": (-48, 16, 64), "ScanBlock_0/a/bias": (-48, 64)},
    "maxtext": {
        "decoder/moe_layers/norm/scale": (128, -2),
        "decoder/moe_layers/attention/query/kernel": (128, -2, 4, 32),
        "decoder/moe_layers/attention/out/kernel": (4, -2, 32, 128),
        "decoder/moe_layers/moe/gate/kernel": (128, -2, 8),
        "decoder/moe_layers/moe/wi": (-8, -2, 128, 256),
        "decoder/moe_layers/moe/wo": (-8, -2, 256, 128),
    },
    "masked maxtext": {"layers/wi_0": (128, -2, 256), "layers/wi_1": (128, -2, 256)},
    "lora": {"layers/q/a": (-32, 512, 16), "layers/q/b": (-32, 16, 512)},
    "experts": {"b_0/moe/up": (-8, 64, 96), "b_0/moe/down": (-8, 96, 64), "b_0/q": (64, 4, 16)},
    "attention": {
        "layers/0/query/kernel": (64, 8, 8),
        "layers/0/query/bias": (8, 8),
        "layers/0/out/kernel": (8, 8, 64),
        "layers/0/out/bias": (64,),
    },
    "packed projections": {"qkv": (64, 3, 64), "gate_up": (64, 2, 256), "out": (64, 64)},
    "named layers": {"layers/first": (64, 64), "layers/second": (64, 64)},
    "flax convolutions": {"blocks/a/kernel": (3, 3, 16, 16), "blocks/b/kernel": (3, 3, 16, 32)},
    "equinox convolutions": {"a/weight": (8, 16, 3, 3), "a/bias": (8, 1, 1)},
    "scanned convolutions": {"a/conv": (-4, 3, 3, 16, 16), "a/scale": (-4, 16)},
}


@pytest.mark.parametrize("model", MODELS.values(), ids=MODELS)
def test_stacking_axes_are_found(model):
    found = find_stacking_axes({name: tuple(map(abs, shape)) for name, shape in model.items()})
    assert found == {name: {i for i, x in enumerate(model[name]) if x < 0} for name in model}
