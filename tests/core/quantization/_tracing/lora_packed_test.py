"""A packed model gives the trained outputs in every call, or refuses the call."""

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import gossamer

from ....arrays import draw
from ....logs import logs

X = draw(5, 64, seed=3)
PARAMS = {"w": draw(64, 64) / 8} | {
    f"{factor}{task}": draw(*shape, seed=seed + 2 * task) / 8
    for task in range(2)
    for seed, (factor, shape) in enumerate({"a": (64, 16), "b": (16, 64)}.items(), 1)
}
ADAPTED, OTHER_CALLS = (0, 1.0), [(None, 1.0), (0, 0.0), (0, 2.0), (1, 1.0)]
REFUSAL = r"merged into \S*w with the scale 1, .*`lora=False`"
ATOL = 2e-5  # sums of 64 float32 terms of order one, in different orders

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:No call to the model")]


def layer(params, x, task, scale):
    y = x @ params["w"]
    return y if task is None else y + scale * (x @ params[f"a{task}"] @ params[f"b{task}"])


class Nnx(nnx.Module):
    def __init__(self):
        self.params = nnx.Dict({name: nnx.Param(jnp.asarray(x)) for name, x in PARAMS.items()})

    def __call__(self, *inputs):
        return layer({name: self.params[name][...] for name in PARAMS}, *inputs)


class Equinox(eqx.Module):
    params: dict

    def __call__(self, *inputs):
        return layer(self.params, *inputs)


class Linen(nn.Module):
    @nn.compact
    def __call__(self, *inputs):
        return layer(
            {name: self.param(name, lambda _, x=x: x) for name, x in PARAMS.items()}, *inputs
        )


@pytest.mark.release
def test_our_own_format_keeps_adapters_that_can_be_switched():
    model = gossamer.quantize(Nnx())
    calls = [ADAPTED, *OTHER_CALLS]
    trained = nnx.jit(lambda model: [model(X, *call) for call in calls])(model)
    packed = gossamer.pack_model(model).module
    found = nnx.jit(lambda model: [model(X, *call) for call in calls])(packed)
    np.testing.assert_allclose(found, trained, atol=ATOL)


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize("library", ["function", "linen", "nnx", "equinox"])
def test_merged_weights_serve_only_calls_with_their_adapter(library, tmp_path):
    equinox = Equinox(jax.tree.map(jnp.asarray, PARAMS))
    original = {"function": layer, "linen": Linen(), "nnx": Nnx(), "equinox": equinox}[library]
    model = gossamer.quantize(original, gossamer.q4_0())
    params = {"function": [PARAMS], "linen": [{"params": PARAMS}]}.get(library, [])
    apply = model.apply if library == "linen" else model
    trained = apply(*params, X, *ADAPTED)
    gossamer.pack_model(model, *params).save(tmp_path / "packed")

    small = gossamer.load_pretrained(tmp_path / "packed", original)
    ways_to_call = [lambda *inputs: small.apply(small.params, *inputs)]
    ways_to_call += [lambda *inputs: apply(small.params, *inputs)] if params else [small.module]
    for packed in ways_to_call:
        np.testing.assert_allclose(packed(X, *ADAPTED), trained, atol=ATOL)
        for call in OTHER_CALLS:
            with pytest.raises(ValueError, match=REFUSAL):
                packed(X, *call)


def test_a_calibrated_model_refuses_too():
    options = {"policy": gossamer.q4_0(), "compare": False, "show_progress": False}
    params, batches = {name: PARAMS[name] for name in ("w", "a0", "b0")}, list(draw(2, 128, 64))
    small = gossamer.quantize_pretrained(lambda *x: layer(*x, *ADAPTED), params, batches, **options)
    with pytest.raises(ValueError, match=REFUSAL):
        gossamer.deployed(layer)(small.params, X, None, 1.0)


@pytest.mark.parametrize("reference", OTHER_CALLS[:2])
def test_training_beside_a_reference_model_is_served_without_adapters(reference):
    network = gossamer.quantize(layer, gossamer.q4_0())
    trained = network(PARAMS, X, *ADAPTED)
    jax.eval_shape(lambda params: network(params, X, *reference), PARAMS)
    with logs(match="Some calls used w without the LoRA adapter"):
        small = gossamer.pack_model(network, PARAMS)
    served = small.apply({"w": small.params["w"]}, X, None, 1.0)
    np.testing.assert_allclose(served, trained, atol=ATOL)
