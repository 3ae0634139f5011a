"""A model file whose arrays do not fit its header is refused."""

import numpy as np
import pytest

from gossamer.speech.runtime import shape_checks


def check_with_threshold(shape):
    variables = {"params/output/kernel": np.zeros((3, 4)), "clips/output/clip": np.ones(shape)}
    shape_checks.check(variables, iter([("output/kernel", (3, 4))]))


@pytest.mark.parametrize("shape", [(3,), (1, 1000)])
def test_a_threshold_has_at_most_one_value_for_each_direction(shape):
    check_with_threshold((2,))
    with pytest.raises(ValueError, match="clips/output/clip"):
        check_with_threshold(shape)
