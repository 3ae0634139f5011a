"""A failed save costs only itself, and a run that cannot save does not start."""

import errno
import os
import signal
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.runs import checkpoint, failed_saves, manifest
from gossamer.core.training import Checkpointer, fit

STATE = {"weights": jnp.zeros(2)}


def run_fit(folder, num_steps=4, **options):
    options = {"checkpoint_every": 1, "log_every": 1, "show_progress": False} | options
    batches = iter(range(num_steps))
    return fit(
        lambda x, _: (x, {}), STATE, batches, run_folder=folder, num_steps=num_steps, **options
    )


def run_checkpointer(folder, num_steps=4):
    with Checkpointer(folder / "checkpoints", every_seconds=1e-12) as checkpointer:
        checkpointer.restore(STATE)
        for step in range(1, num_steps + 1):
            checkpointer.step(step, STATE)
            checkpointer._collect_write()  # so that every step is saved


@pytest.fixture
def failing_writes(monkeypatch):
    """The numbers of the writes that fail, from 1; and a list with an entry for each write."""
    numbers, drafts, write = set(), [], manifest.write

    def write_or_fail(draft, content):
        drafts.append(draft)
        if len(drafts) in numbers:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write(draft, content)

    monkeypatch.setattr(manifest, "write", write_or_fail)
    return numbers, drafts


@pytest.mark.slow
def test_a_failed_periodic_save_of_the_last_step_is_repeated(tmp_path, failing_writes, caplog):
    failing_writes[0].add(2)
    run_checkpointer(tmp_path, 2)
    assert "could not save step 2" in caplog.text
    assert sorted(os.listdir(tmp_path / "checkpoints")) == ["1", "2"]


@pytest.mark.slow
@pytest.mark.parametrize("run", [run_fit, run_checkpointer])
def test_saves_that_keep_failing_stop_the_run(tmp_path, run, failing_writes, monkeypatch):
    monkeypatch.setattr(failed_saves, "_TOLERATED_SECONDS", 0)
    numbers, drafts = failing_writes
    numbers.update({1, 2}, range(4, 100))
    with pytest.raises(OSError, match="No space left"):
        run(tmp_path, 50)
    assert 6 <= len(drafts) <= 7  # `Checkpointer` tries once more as its block ends.


@pytest.mark.parametrize("run", [run_fit, run_checkpointer])
def test_a_folder_that_cannot_be_made_is_refused_before_training(tmp_path, run):
    (tmp_path / "checkpoints").touch()
    with pytest.raises(OSError, match="no checkpoint can be written there"):
        run(tmp_path)


@pytest.mark.parametrize("kind", [str, Path])
def test_fit_refuses_a_bucket_before_it_touches_anything(kind, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gossamer.core.runs.folder_lock.hold", None)  # No client may start here.
    with pytest.raises(ValueError, match=r"`run_folder` must be on a disk.*`Checkpointer`"):
        run_fit(kind("gs://models/run"))
    assert not os.listdir(tmp_path)


@pytest.mark.slow
def test_types_that_orbax_lacks_are_saved(tmp_path):
    values = np.arange(4).astype(jnp.uint4)
    state = {"codes": jnp.asarray(values), "on_host": values, "one": jnp.asarray(values[3])}
    template = jax.tree.map(lambda x: x * 0, state)
    with Checkpointer(tmp_path / "loop") as checkpointer:
        checkpointer.save(1, state)
        _, restored = checkpointer.restore(template)
    checkpoint.save(tmp_path / "fit", 1, state)
    for found in restored, checkpoint.restore(tmp_path / "fit", template)[1]:
        assert [x.dtype for x in found.values()] == [jnp.uint4] * 3
        jax.tree.map(np.testing.assert_array_equal, found, state)


@pytest.mark.slow
@pytest.mark.parametrize("has_mesh", [False, True])
def test_arrays_return_to_the_templates_devices(tmp_path, has_mesh):
    devices = jax.devices()
    state = {f"stage_{i}": jax.device_put(np.ones(2, np.float32), devices[i]) for i in (0, 3)}
    if has_mesh:
        mesh = jax.sharding.Mesh(np.array(devices[:2]), ("data",))
        state["shared"] = jax.device_put(np.ones(2, np.float32), jax.NamedSharding(mesh, jax.P()))
    with Checkpointer(tmp_path) as checkpointer:
        checkpointer.save(1, state)
        _, restored = checkpointer.restore(state)
    for name, array in state.items():
        assert restored[name].devices() == array.devices()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_a_checkpoint_is_on_the_disk_before_it_is_published(tmp_path, monkeypatch):
    events, rename = [], os.rename
    monkeypatch.setattr(os, "fsync", lambda x: events.append(os.readlink(f"/proc/self/fd/{x}")))
    monkeypatch.setattr(os, "rename", lambda x, y: (events.append(str(y)), rename(x, y)))
    with Checkpointer(tmp_path) as checkpointer:
        checkpointer.save(1, STATE)
    published = events.index(str(tmp_path / "1"))
    synced = {path.partition(".unfinished/")[2] for path in events[:published]}
    assert synced >= {manifest.NAME, *manifest.read(tmp_path / "1").checksums}
    assert str(tmp_path) in events[published:]


@pytest.mark.slow
def test_a_nested_checkpointer_passes_sigterm_on(tmp_path):
    with pytest.raises(SystemExit, match="143"), Checkpointer(tmp_path / "all") as outer:  # noqa: PT012
        outer.restore(STATE)
        with Checkpointer(tmp_path / "best") as inner:
            inner.save(1, STATE)
            signal.raise_signal(signal.SIGTERM)
        outer.step(1, STATE)
    assert os.listdir(tmp_path / "all") == ["1"]


QUOTA_OF_ONE_HOST = """
import resource, sys
import gossamer, jax, numpy as np
from gossamer.core import processes, training
from gossamer.core.jax_tools import global_arrays

processes.join(sys.argv[1])
rows = jax.NamedSharding(gossamer.make_mesh((2,), ("data",)), jax.P("data"))
state = (global_arrays.put(np.random.default_rng(0).random(10**5, np.float32), rows),)
limits = resource.getrlimit(resource.RLIMIT_FSIZE)
with training.Checkpointer(sys.argv[2], every_seconds=1e-12) as checkpointer:
    checkpointer.restore(state)
    if jax.process_index() == 1:
        resource.setrlimit(resource.RLIMIT_FSIZE, (10**4, limits[1]))
    checkpointer.step(1, state)
    checkpointer._collect_write()
    resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    checkpointer.step(2, state)
"""


@pytest.mark.release
def test_a_write_that_fails_in_one_process_holds_up_no_other(tmp_path, free_address, monkeypatch):
    monkeypatch.setenv("JAX_NUM_CPU_DEVICES", "1")
    address = free_address()
    first, second = (
        [sys.executable, "-c", QUOTA_OF_ONE_HOST, f"{address},2,{i}", tmp_path] for i in (0, 1)
    )
    with subprocess.Popen(first) as process:
        try:  # Pipes, since the limit also holds for the file in which pytest captures output.
            subprocess.run(second, check=True, timeout=300, capture_output=True)
            assert process.wait(300) == 0
        finally:
            process.kill()
    assert os.listdir(tmp_path) == ["2"]
