"""Which parameters a rule of one's own requires to be quantized."""

import flax.linen as nn
import jax
import numpy as np
import pytest

import gossamer
from gossamer.core.quantization import CHANNEL, max_abs, pact_plus

from ....arrays import draw

X = draw(4, 32)
VARIABLES = {"params": {"kernel": draw(32, 4, seed=1), "bias": draw(4, seed=2)}}

pytestmark = pytest.mark.slow


@pytest.mark.release
@pytest.mark.parametrize("activations", [(), ((".*", pact_plus(8)),)], ids=["float", "learned"])
def test_a_catch_all_rule_leaves_a_bias_in_float(activations):
    def train_and_pack(pattern):
        policy = gossamer.Policy(((pattern, max_abs(4, CHANNEL)),), activations)
        model = gossamer.quantize(nn.Dense(4), policy)
        variables = model.from_float(VARIABLES, X)
        return jax.jit(model.apply)(variables, X), gossamer.pack_model(model, variables)(X)

    np.testing.assert_array_equal(train_and_pack(".*"), train_and_pack(".*/kernel"))


@pytest.mark.release
def test_a_rule_that_names_a_bias_is_refused():
    policy = gossamer.Policy(((".*/(kernel|bias)", max_abs(4)),))
    with pytest.raises(ValueError, match="params/bias, which `function` uses in no matmul"):
        jax.eval_shape(gossamer.quantize(nn.Dense(4), policy).apply, VARIABLES, X)
