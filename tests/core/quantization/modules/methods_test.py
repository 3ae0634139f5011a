"""The classes of quantized modules: how they print, and what their subclasses do."""

import equinox as eqx
import flax.linen as nn
import jax
import numpy as np
import pytest
from flax import nnx

import gossamer

from ....arrays import draw_on_device as draw

pytestmark = pytest.mark.slow

MODELS = {
    "nnx": lambda: nnx.Linear(32, 32, rngs=nnx.Rngs(0)),
    "equinox": lambda: eqx.nn.Linear(32, 32, key=jax.random.key(0)),
    "linen": lambda: nn.Dense(32),
    "function": lambda: np.dot,
}


@pytest.mark.parametrize("library", MODELS)
def test_a_model_prints_its_bits(library):
    plain = MODELS[library]()
    assert "'W3A8'" in repr(gossamer.quantize(plain, weight_bits=3, activation_bits=8))
    assert "'W4A32'" in str(gossamer.quantize(plain, activation_bits=32))
    assert "W4" not in repr(plain)


@pytest.mark.parametrize("library", ["nnx", "equinox"])
def test_an_adapter_may_give_a_module_a_subclass(library):
    layer, x = gossamer.quantize(MODELS[library]()), draw(32)
    expected, original = 2 * layer(x), type(layer).__call__

    class Doubled(type(layer)):
        def __call__(self, x):
            return 2 * original(self, x)

    object.__setattr__(layer, "__class__", Doubled)
    for module in layer, gossamer.pack_model(layer).module:
        np.testing.assert_allclose(module(x), expected, atol=1e-5)  # sums of 32 terms


def test_a_subclass_in_linen_is_refused():
    with pytest.raises(TypeError, match="inherit from the float class"):

        class Wider(type(gossamer.quantize(nn.Dense(32)))):
            pass
