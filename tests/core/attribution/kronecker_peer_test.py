"""EK-FAC of a flax network against kronfluence; tools/kronfluence_scores.py wrote its scores."""

from pathlib import Path

import flax.linen as nn
import jax
import numpy as np
import optax
import pytest

from gossamer.core import attribution
from gossamer.core.layers import torch_layers


class Network(nn.Module):
    @nn.compact
    def __call__(self, image):
        x = nn.tanh(nn.Conv(4, (3, 3), strides=2, padding=1, name="conv")(image))
        x = nn.Conv(4, (2, 2), padding=0, name="second")(x).reshape(-1, 4)
        x += nn.MultiHeadDotProductAttention(2)(x)
        return nn.Dense(3, name="head")(nn.tanh(x).mean(0))


def loss(params, example):
    image, label = example
    return optax.softmax_cross_entropy_with_integer_labels(Network().apply(params, image), label)


@pytest.mark.release
def test_scores_from_a_plain_loss_are_those_of_kronfluence(float64):
    with np.load(Path(__file__).with_name("kronfluence.npz")) as file:
        peer = dict(file)
    images, labels = peer["images"].transpose(0, 2, 3, 1), peer["labels"]

    def convert(path, leaf):
        layer, kind = (entry.key for entry in path[-2:])
        if kind == "bias":
            return peer[f"{layer}.bias"].reshape(leaf.shape)
        return torch_layers.kernel(peer[f"{layer}.weight"]).reshape(leaf.shape)

    shapes = jax.eval_shape(Network().init, jax.random.key(0), images[0])
    params = jax.tree.map_with_path(convert, shapes)
    train, queries = (images, labels), (images[:4], labels[:4])
    found = attribution.influence_function(
        loss, params, train, queries, method=attribution.EKFAC(), damping=float(peer["damping"])
    )
    np.testing.assert_allclose(found, peer["scores"], rtol=0, atol=1e-10 * peer["scores"].max())
