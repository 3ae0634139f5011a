"""Files of `quantize` in both their formats give what they gave."""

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
LIKE = {name: jax.ShapeDtypeStruct(shape, jnp.float32) for name, shape in SHAPES.items()}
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


@pytest.mark.parametrize(
    "archive", ["quantized_network", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"]
)
def test_a_network_gives_its_outputs_also_when_saved_anew(archive, unpack):
    unpack(archive)
    save("anew.safetensors", *load("network.safetensors", LIKE))
    for path in ("network.safetensors", "anew.safetensors"):
        found = jax.jit(quantize(function, POLICY).apply)(*load(path, LIKE), TOKENS)
        np.testing.assert_allclose(found, np.load("outputs.npy"), rtol=1e-5, atol=1e-5)


def test_the_first_format_needs_the_policy_of_its_activations(unpack):
    unpack("quantized_network")
    with pytest.raises(ValueError, match="Pass the policy that created `clips`"):
        quantize(function, Policy(WEIGHTS)).apply(*load("network.safetensors", LIKE), TOKENS)
