"""A joiner's work on its weights alone is done once, and not for each tile."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer import speech
from gossamer.core.jax_tools import jaxprs
from gossamer.speech.training.transducer_loss import transducer_loss


@pytest.mark.release
def test_a_quantized_joiner_rounds_its_weight_outside_the_loops():
    draw = np.random.default_rng(0).normal
    params = {"w": draw(0, 0.2, (64, 24)).astype("f")}
    encoded, predicted = (draw(size=(2, length, 64)).astype("f") for length in (6, 4))
    targets = np.zeros((2, 6)), np.int32([[1, 2, 3], [4, 5, 6]]), np.zeros((2, 3))
    join = gossamer.quantize(lambda params, h, g: jnp.tanh(h + g) @ params["w"])

    def tiled(params):
        arrays = encoded, predicted, *targets
        joiner = jax.tree_util.Partial(join, params)
        return speech.joint_transducer_loss(joiner, *arrays, frames_per_tile=2).sum()

    def whole(params):
        logits = join(params, encoded[:, :, None], predicted[:, None])
        return transducer_loss(logits, *targets).sum()

    def rounds(jaxpr):
        return any(
            x.primitive.name == "round" and x.outvars[0].aval.size == params["w"].size
            for x in jaxprs.walk(jaxpr)
        )

    traced = jax.jit(jax.value_and_grad(tiled)).trace(params)
    loops = [x for x in jaxprs.walk(traced.jaxpr) if x.primitive.name == "scan"]
    assert rounds(traced.jaxpr)
    assert not any(rounds(loop.params["jaxpr"]) for loop in loops)
    actual, expected = traced.lower().compile()(params), jax.jit(jax.value_and_grad(whole))(params)
    chex.assert_trees_all_close(actual, expected, rtol=1e-5, atol=1e-5)  # sums in another order
