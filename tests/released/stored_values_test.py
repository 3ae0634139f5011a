"""Host values and calibrated files that releases stored open with the same contents."""

import jax
import numpy as np
import pytest

import gossamer
from gossamer.core.training import Checkpointer

from . import stored_values
from .stored_values import SAVED_STEP


@pytest.fixture(autouse=True, params=["0.9.0", "0.10.0"])
def folders(request, unpack):
    unpack(f"values-{request.param}", odd=False)


def test_every_kind_of_host_value_is_restored():
    with Checkpointer("values/hosts") as checkpointer:
        step, state = checkpointer.restore(stored_values.host_values(0, position=...))
    expected = stored_values.host_values(SAVED_STEP, position=...)
    assert step == SAVED_STEP
    for name in "generator", "random_state":
        assert state.pop(name).random() == expected.pop(name).random()
    assert state.pop("bfloat16").tobytes() == expected.pop("bfloat16").tobytes()
    assert state == expected


@pytest.mark.slow
def test_the_data_positions_of_two_processes_are_not_given_to_one():
    with pytest.raises(ValueError, match="position"), Checkpointer("values/hosts") as checkpointer:
        checkpointer.restore(stored_values.host_values(0, position=0))


@pytest.mark.slow
def test_a_model_and_its_replicas_are_restored():
    with Checkpointer("values/replicas") as checkpointer:
        step, state = checkpointer.restore(stored_values.replicas(0))
    assert step == SAVED_STEP
    expected = jax.tree.leaves(stored_values.replicas(SAVED_STEP))
    for found, wanted in zip(jax.tree.leaves(state), expected, strict=True):
        np.testing.assert_allclose(found, wanted, rtol=1e-6)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", stored_values.FORMATS)
def test_a_calibrated_file_runs_and_exports_its_format(name):
    small = gossamer.load_pretrained(f"calibrated/{name}.safetensors", stored_values.dense)
    exported = gossamer.quantized_weights(small)["kernel"]
    with np.load(f"calibrated/{name}.npz") as expected:
        np.testing.assert_array_equal(np.float32(exported.values), expected["values"])
        np.testing.assert_array_equal(np.float32(exported.scales), expected["scales"])
        outputs = small(stored_values.INPUTS[:2])
        np.testing.assert_allclose(outputs, expected["outputs"], atol=1e-5)  # sums of 128 terms
