"""The folders of orbax, on a disk and by the rule of buckets, where a file marks complete ones."""

import jax
import numpy as np
import orbax.checkpoint as ocp
import pytest
from orbax.checkpoint import v1
from orbax.checkpoint._src.path import atomicity, atomicity_defaults

import gossamer

pytestmark = pytest.mark.slow


@pytest.fixture
def bucket(monkeypatch, tmp_path):
    """A local folder in which orbax commits as it does under gs://."""
    for name in "get_default_temporary_path_class", "get_item_default_temporary_path_class":
        monkeypatch.setattr(
            atomicity_defaults, name, lambda *_, **__: atomicity.CommitFileTemporaryPath
        )
    return tmp_path


@pytest.fixture(params=["tmp_path", "bucket"])
def place(request):
    return request.getfixturevalue(request.param)


def make_tree(number, num_nodes=2):
    rows = jax.NamedSharding(gossamer.make_mesh((num_nodes,), ("data",)), jax.P("data"))
    residuals = number * np.arange(num_nodes, dtype=np.float32)
    own = {"per_node": jax.device_put(residuals, rows)}
    return {"own": own, "key": jax.random.key(number), "epoch": number, "order": np.full(2, number)}


def check_opens(folder):
    for num_nodes, residuals in (2, [0, 6]), (4, [3, 3, 3, 3]):
        found = gossamer.from_checkpoint(folder, make_tree(0, num_nodes))
        assert found["own"]["per_node"].tolist() == residuals
        assert jax.random.key_data(found["key"]).tolist() == [0, 6]
        assert (found["epoch"], found["order"].tolist()) == (6, [6, 6])


def test_v1_is_opened_by_its_folder_or_its_item(place):
    v1.save(place / "saved", make_tree(6))
    check_opens(place / "saved")
    check_opens(place / "saved/state")


def test_a_step_of_either_manager_is_opened(place):
    with v1.training.Checkpointer(place / "new") as manager:
        manager.save(5, make_tree(6))
    check_opens(place / "new/5")
    with ocp.CheckpointManager(place / "old") as manager:
        manager.save(5, args=ocp.args.StandardSave(make_tree(6)))
    check_opens(place / "old/5")


@pytest.mark.slow
def test_the_only_tree_is_taken_and_one_of_several_must_be_named(bucket):
    v1.save_checkpointables(bucket / "one", {"items": make_tree(6)})
    check_opens(bucket / "one")
    v1.save_checkpointables(bucket / "two", {"best": make_tree(1), "last": make_tree(6)})
    with pytest.raises(FileNotFoundError, match="name one of its items best, last"):
        check_opens(bucket / "two")
    check_opens(bucket / "two/last")


def test_what_a_bucket_has_not_committed_is_refused(bucket):
    v1.save(bucket / "saved", make_tree(6))
    (bucket / "saved/commit_success.txt").unlink()
    for folder in "saved", "saved/state":
        with pytest.raises(ValueError, match="has not finished writing"):
            check_opens(bucket / folder)
