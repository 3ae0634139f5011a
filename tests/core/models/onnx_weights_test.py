"""What an export computes ahead does not outdate its graph; any training does."""

import numpy as np
import onnx
import pytest

from gossamer.core.models._onnx_weights import has_weights_of

from ...arrays import draw
from ...onnx_models import Builder

GAIN, BIAS, MEAN, DEVIATION = draw(4, 8)
CHECKPOINT = {
    "convolution.weight": draw(8, 3, 3, 3, seed=1),
    "norm.weight": GAIN,
    "norm.bias": BIAS,
    "norm.running_mean": MEAN,
    "norm.running_var": DEVIATION**2,
    "head.weight": draw(5, 8, seed=2),
}


@pytest.fixture
def graph(tmp_path):
    b, scale = Builder(), GAIN / np.sqrt(DEVIATION**2 + 1e-5)
    b.constant(CHECKPOINT["convolution.weight"] * scale[:, None, None, None])
    b.constant(BIAS - MEAN * scale)
    b.constant(CHECKPOINT["head.weight"].T)
    b.constant(np.tri(6, dtype="f4"))
    return b.save(tmp_path / "model.onnx", {}, [])


def test_folded_normalization_and_constants_are_no_other_weights(graph):
    assert has_weights_of(graph, CHECKPOINT)


@pytest.mark.parametrize("name", CHECKPOINT)
def test_a_change_of_any_tensor_is_noticed(name, graph):
    assert not has_weights_of(graph, CHECKPOINT | {name: 1.01 * CHECKPOINT[name]})


def test_a_new_head_and_another_network_are_noticed(graph):
    assert not has_weights_of(graph, CHECKPOINT | {"head.weight": draw(2, 8)})
    assert not has_weights_of(graph, {"weight": draw(7, 7)})


def test_external_data_behind_a_link_are_compared_too(graph, tmp_path):
    options = {"save_as_external_data": True, "location": "weights", "size_threshold": 0}
    onnx.save(onnx.load(graph), graph, convert_attribute=True, **options)
    (tmp_path / "blobs").mkdir()  # as in the hub's cache
    blob = (tmp_path / "weights").rename(tmp_path / "blobs" / "digest")
    (tmp_path / "weights").symlink_to(blob)
    assert has_weights_of(graph, CHECKPOINT)
    assert not has_weights_of(graph, CHECKPOINT | {"head.weight": draw(5, 8, seed=3)})
