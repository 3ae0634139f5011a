"""Checkpoints in the layout of release 0.5.0; tests/released has real ones of orbax."""

import dataclasses

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import serialization

import gossamer
from gossamer.core.quantization import max_abs, pact, upgrade_checkpoint

from ....arrays import draw

X, KERNEL, BIAS = draw(4, 32), draw(32, 32, seed=1), draw(32, seed=2)
REMINDER = 'release="0.5.0"'


class Gated(nn.Module):
    """Concatenates two kernels, which release 0.5.0 therefore left in float."""

    @nn.compact
    def __call__(self, x):
        init = nn.with_partitioning(nn.initializers.lecun_normal(), (None, "model"))
        first, value, gate = (
            self.param(name, init, (32, 32)) for name in ("first", "value", "gate")
        )
        return x @ first @ jnp.concatenate([value, gate], axis=1)


def as_in_0_5(tree, name):
    """What flax restores of a tree in which that release has rounded the weights of a name."""

    def change(path, leaf):
        is_rounded = jax.tree_util.DictKey(name) in path
        return {"weight": leaf, "weight_clips": {}, "input_clips": {}} if is_rounded else leaf

    changed = jax.tree.map_with_path(
        change, tree, is_leaf=lambda x: isinstance(x, optax.MaskedNode)
    )
    return serialization.to_state_dict(changed)


def test_a_file_of_equinox_has_the_clips_between_weight_and_bias(tmp_path):
    policy = gossamer.Policy((("weight", max_abs(4)),), ((".*", pact(4)),))
    like = gossamer.quantize(eqx.nn.Linear(32, 32, key=jax.random.key(0)), policy).init(X[0])
    eqx.tree_serialise_leaves(tmp_path / "model", [KERNEL, np.array(2.5, np.float32), BIAS, 7])
    with pytest.warns(UserWarning, match=REMINDER):
        model, step = upgrade_checkpoint(tmp_path / "model", (like, 0))
    np.testing.assert_array_equal(model.weight, KERNEL)
    np.testing.assert_array_equal(model.bias, BIAS)
    assert (model.quantization_clips, step) == ({"weight": {"input_clip": 2.5}}, 7)
    with pytest.raises(ValueError, match="has 4 arrays, but `like` has 3"):
        upgrade_checkpoint(tmp_path / "model", like)


def test_what_flax_restores_gets_plain_weights():
    like = {"params": {"kernel": KERNEL, "bias": BIAS}}
    restored = as_in_0_5(like, "kernel")
    with pytest.warns(UserWarning, match=REMINDER):
        upgraded = upgrade_checkpoint(restored, jax.tree.map(np.zeros_like, like))
    jax.tree.map(np.testing.assert_array_equal, upgraded, like)
    with pytest.raises(ValueError, match="contains params/bias, which `like` lacks"):
        upgrade_checkpoint(restored, {"params": {"kernel": KERNEL}})


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.* of the weights stay in float")
def test_boxes_and_masks_are_restored_and_the_argument_selects_the_rules():
    model = gossamer.quantize(Gated(), release="0.5.0")
    variables = model.init(jax.random.key(0), X)
    optimizer = optax.masked(optax.trace(0.9), lambda tree: jax.tree.map(lambda _: False, tree))
    like = variables, optimizer.init(variables)
    with pytest.warns(UserWarning, match=REMINDER):
        upgraded = upgrade_checkpoint(as_in_0_5(like, "first"), like)
    assert jax.tree.structure(upgraded) == jax.tree.structure(like)

    expected = gossamer.quantize(Gated(), activation_bits=4, keep=".*(value|gate)").apply(
        variables, X
    )
    np.testing.assert_allclose(model.apply(upgraded[0], X), expected, atol=1e-5)  # sums of 32 terms
    today = gossamer.quantize(Gated(), activation_bits=4)
    assert np.abs(today.apply(variables, X) - expected).max() > 0.1


@pytest.mark.slow
def test_release_0_5_0_rounds_a_mask_and_a_table_that_is_compared():
    def function(params, x):
        return (x @ params["mask"]) * (params["table"][np.arange(4)] > 0) @ params["kernel"]

    params = {"mask": np.tri(32, dtype=np.float32), "table": draw(128, 32), "kernel": KERNEL}
    network = gossamer.quantize(function, release="0.5.0")
    network.init(params, X)
    assert gossamer.pack_model(network, params).report.bits == dict.fromkeys(params, 4)


@pytest.mark.release
def test_the_levels_of_release_0_5_0_do_not_grow():
    network = gossamer.quantize(lambda params, x: x @ params["kernel"], activation_bits=32)
    network.init({"kernel": KERNEL}, X)
    small = gossamer.pack_model(network, {"kernel": KERNEL / 1000})

    def measure(**options):
        weight = gossamer.trainable(small.params, **options)["kernel"]
        grown = {"kernel": dataclasses.replace(weight, weight=KERNEL)}
        return np.linalg.norm(small.apply(grown, X)) / np.linalg.norm(X @ KERNEL)

    assert measure() > 0.5
    assert measure(release="0.5.0") < 0.01


def test_an_unknown_release_is_refused():
    with pytest.raises(ValueError, match=r'must be "0\.5\.0", "0\.6\.0", .* None, got 0\.5\.'):
        gossamer.quantize(nn.Dense(32), release=0.5)
