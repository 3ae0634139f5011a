"""Each check passes on a device that only rounds, and fails on one that computes wrongly."""

import jax
import numpy as np
import pytest

from gossamer.cli._devices import catalog, comparison

from . import stand_ins

ON_NODES = "diloco", "muloco", "sparse_adamw", "dpsgd", "low_rank_adamw", "three_transforms"
CASES = [(name, 1) for name in catalog.CHECKS] + [(name, 4) for name in ON_NODES]


@pytest.mark.release
@pytest.mark.parametrize(("name", "num_devices"), CASES)
def test_the_tolerance_lies_between_rounding_and_a_fault(name, num_devices):
    check = catalog.CHECKS[name]
    reference = comparison.run_on(jax.devices()[-num_devices:], check)

    def measure(stand_in):
        with stand_in():
            trial = comparison.run_on(jax.devices()[:num_devices], check)
        distances = comparison.measure_distances(trial, reference)
        print(name, num_devices, stand_in.__name__, distances)
        return np.max([*distances.values()])

    assert measure(stand_ins.like_a_tpu) <= check.tolerance / 2
    assert not measure(stand_ins.computing_wrongly) <= check.tolerance
