"""Files of `quantize` in their first format give what they gave."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.quantization import CHANNEL, Policy, load, max_abs, pact_plus, quantize, save
from gossamer.core.quantization.granularity import groups

SHAPES = {
    "table": (12, 6),
    "convolution/kernel": (3, 6, 8),
    "heads/kernel": (8, 2, 4),
    "a.weight": (8, 8),
    "b.weight": (5, 8),
    "grouped/kernel": (8, 3),
    "bias": (1, 1, 5),
}
WEIGHTS = (
    ("grouped/kernel", max_abs(4, groups(4))),
    ("table|.*(kernel|weight)", max_abs(4, CHANNEL)),
)
POLICY = Policy(WEIGHTS, ((".*", pact_plus(4)),))
TOKENS = np.arange(10).reshape(2, 5)


def function(params, tokens):
    x, axes = params["table"][tokens], ("NHC", "HIO", "NHC")
    x = jax.lax.conv_general_dilated(
        x, params["convolution/kernel"], (1,), "SAME", None, None, axes
    )
    x = (
        jnp.einsum("btd,dhk->bthk", x, params["heads/kernel"]).reshape(x.shape)
        @ params["a.weight"].T
    )
    return jnp.concatenate(
        [x @ params["b.weight"].T + params["bias"], x @ params["grouped/kernel"]], -1
    )


def write():
    """What made the archive."""
    random = np.random.default_rng(0)
    params = {name: jnp.float32(random.normal(size=shape)) for name, shape in SHAPES.items()}
    network = quantize(function, POLICY)
    clips = network.init(params, TOKENS)
    packed = network.deploy(params, clips, TOKENS)
    save("network.safetensors", packed, clips)
    np.save("outputs.npy", network.apply(packed, clips, TOKENS))


def test_a_network_gives_its_outputs_also_when_saved_anew(unpack):
    unpack("quantized_network")
    like = {name: jax.ShapeDtypeStruct(shape, jnp.float32) for name, shape in SHAPES.items()}
    save("anew.safetensors", *load("network.safetensors", like))
    for path in ("network.safetensors", "anew.safetensors"):
        found = jax.jit(quantize(function, POLICY).apply)(*load(path, like), TOKENS)
        np.testing.assert_allclose(found, np.load("outputs.npy"), rtol=1e-5, atol=1e-5)
    with pytest.raises(ValueError, match="`policy` must be that of the clips"):
        quantize(function, Policy(WEIGHTS)).apply(*load("network.safetensors", like), TOKENS)
