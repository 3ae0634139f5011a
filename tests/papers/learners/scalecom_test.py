"""ScaleCom's runs with mapped seeds and learning rates."""

import numpy as np
import pytest

from gossamer.papers.learners import scalecom, tasks


@pytest.mark.release
def test_mapped_runs_are_the_single_ones(map_as_on_an_accelerator):
    task, runs = tasks.digits(), [(0.2, 0), (0.05, 1)]

    def train():
        return [list(x.values()) for x in scalecom._run(task, 4, 0.1, (40, 65), runs)]

    alone = train()
    map_as_on_an_accelerator()
    np.testing.assert_allclose(train(), alone, atol=1e-5)  # float32 percentages
    assert alone[0] != alone[1]


@pytest.mark.release
def test_a_scale_compresses_the_gradients_of_a_resnet():
    network = tasks.CatalogNetwork("resnet6", width=0.125, classes=2)
    labels = np.arange(64, dtype=np.int32) % 2
    noise = np.random.default_rng(0).standard_normal((64, 32, 32, 3), np.float32)
    rows = tasks.Rows(noise + np.float32(labels)[:, None, None, None], labels)
    task = tasks.Task(network, rows, rows, rows, classes=2)
    (result,) = scalecom._run(task, 2, 1.0, (20, 65), [(0.2, 0)])
    assert result["test"] == 100
    assert 0 < result["agreement"] < 1
