import dataclasses

import numpy as np
import pytest

from gossamer.physics.spins.crystals import Shell, with_shells
from gossamer.physics.spins.crystals._analysis.expectations import count_directions


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shell", "axis", "cubic", "directions"),
    [
        (Shell(1.0, dmi=0.01), 0.0, None, 3),
        (Shell(-1.0), 1e-5, None, 3),
        (Shell(1.0, dmi=0.01), -0.1, None, 2),
        (Shell(1.0, dmi=0.01), 0.1, None, 1),
        (Shell(1.0, dmi=1.0), 0.0, None, 1),  # spirals
        (Shell(1.0), 0.0, np.ones(1), 1),
    ],
)
def test_directions_in_which_a_layer_turns(shell, axis, cubic, directions):
    crystal = dataclasses.replace(with_shells("square", [shell], axis=axis), cubic=cubic)
    assert count_directions(crystal, (16, 16, 1), 1e-3) == directions
