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
