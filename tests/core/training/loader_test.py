"""The loaders' iterator arranges rows for devices, and resumes only its own states."""

import json

import jax
import numpy as np
import pytest

import gossamer
from gossamer.core.training import Checkpointer
from gossamer.core.training.loader import Loader

ARGUMENTS = {"batch_size": 8, "speed": (0.9, 1.1), "data": np.arange(5)}


def load(number, share):
    return {"x": 100 * number + share.select_rows(8)}


def make(**options):
    return Loader(load, 0, **({"arguments": ARGUMENTS} | options))


@pytest.mark.parametrize("num_devices", [None, 4, 8])
@pytest.mark.parametrize("spec", [jax.P(), jax.P("a"), jax.P(("b", "a"))])
def test_a_sharded_batch_has_the_values_of_the_whole_one(num_devices, spec):
    sharding = jax.NamedSharding(gossamer.make_mesh((2, 2), ("a", "b")), spec)
    batch = next(make(num_devices=num_devices, sharding=sharding))["x"]
    assert batch.sharding == sharding
    expected = np.arange(8) if num_devices is None else np.arange(8).reshape(num_devices, -1)
    np.testing.assert_array_equal(batch, expected, strict=False)
    assert batch.shape == expected.shape


@pytest.mark.parametrize(
    ("size", "spec", "num_devices", "message"),
    [
        (2, jax.P(None, "a"), None, "`sharding`.*first axis"),
        (4, jax.P("a"), 2, "`num_devices`.*4 shards.*all hosts"),
        (3, jax.P("a"), None, "3 shards.*got 8.*`batch_size`"),
    ],
)
def test_a_sharding_that_does_not_fit_is_refused(size, spec, num_devices, message):
    sharding = jax.NamedSharding(jax.sharding.Mesh(np.array(jax.devices()[:size]), "a"), spec)
    with pytest.raises(ValueError, match=message):
        next(make(num_devices=num_devices, sharding=sharding))


@pytest.mark.parametrize("change", [{"batch_size": 4}, {"data": np.arange(1, 6)}, {"seed": 1}])
def test_a_state_of_other_arguments_is_refused_and_the_remedy_works(change):
    first, batches = make(), make(arguments=ARGUMENTS | change)
    next(first)
    state = json.loads(json.dumps(first.get_state()))
    with pytest.raises(ValueError, match=f"another `{next(iter(change))}`, so.*same arguments"):
        batches.set_state(state)
    batches.set_state(batches.get_state() | {"next_index": state["next_index"]})
    assert next(batches)["x"][0] == 100


def test_a_state_suits_another_number_of_devices():
    first, second = make(num_devices=2), make(num_devices=4)
    next(first)
    second.set_state(jax.tree.map(np.int32, first.get_state()))  # as some checkpoints return it
    np.testing.assert_array_equal(next(second)["x"].ravel(), next(first)["x"].ravel())


@pytest.mark.slow
def test_a_checkpoint_without_arguments_resumes_at_its_place(tmp_path):
    with Checkpointer(tmp_path) as checkpointer:
        checkpointer.restore((np.zeros(2), {"next_index": 0}))
        checkpointer.step(3, (np.ones(2), {"next_index": 3}))
    batches = make()
    with Checkpointer(tmp_path) as checkpointer:
        _, (_, position) = checkpointer.restore((np.zeros(2), batches.get_state()))
    batches.set_state(position)
    assert next(batches)["x"][0] == 300
