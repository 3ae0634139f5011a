"""`Checkpointer` in a bucket, through the real clients; `bucket_test` runs this file."""

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
import pytest

import gossamer
from gossamer.core.files import locks
from gossamer.core.runs import buckets, checkpoint_folder, folder_lock
from gossamer.core.training import Checkpointer

from . import faults_test, loopback_bucket

FOLDER = "gs://models/run"
TEMPLATE = {"weights": jnp.zeros(100)}

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with loopback_bucket.serve(tmp_path_factory.mktemp("home")) as bucket:
        yield bucket


@pytest.fixture(autouse=True)
def bucket(server, monkeypatch):
    server.objects.clear()
    server.intercept = allow
    buckets.forget_listings(checkpoint_folder.locate(FOLDER))
    monkeypatch.setattr(folder_lock, "_RENEW_SECONDS", 0.2)
    monkeypatch.setattr(folder_lock, "_FROZEN_SECONDS", 2.0)
    return server


def allow(method, name):
    return None


def make_state(step):
    return {"weights": jnp.full(100, step, jnp.float32)}


def train(last_step=None, **options):
    """Returns the step that the run has resumed from."""
    with Checkpointer(FOLDER, **options) as checkpointer:
        first_step, state = checkpointer.restore(TEMPLATE)
        assert state["weights"][0] == first_step
        if last_step:
            checkpointer.step(last_step, make_state(last_step))
    return first_step


@pytest.mark.parametrize("num_processes", [1, 2], ids=["one_process", "two_processes"])
def test_the_table_of_faults(num_processes, free_address):
    root = checkpoint_folder.locate(FOLDER)
    with faults_test.launching(root, free_address, "Checkpointer", num_processes) as launch:
        faults_test.check_all_faults(root, launch, "Checkpointer", num_processes)


def test_saving_and_restoring_each_move_the_checkpoint_once(bucket):
    state = {"weights": np.random.default_rng(0).random(10**6, np.float32)}
    state = jax.device_put(state)
    for saves in True, False:
        bucket.traffic = 0
        with Checkpointer(FOLDER) as checkpointer:
            _, restored = checkpointer.restore(state)
            if saves:
                checkpointer.step(1, state)
        size = sum(len(content) for content, _ in bucket.objects.values())
        assert 0.99 < bucket.traffic / size < 1.02
    np.testing.assert_array_equal(restored["weights"], state["weights"])


def test_a_downloaded_checkpoint_is_verified(bucket, tmp_path):
    train(1)
    for name, (content, _) in bucket.objects.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    assert gossamer.from_checkpoint(tmp_path / "run/1", TEMPLATE)["weights"][0] == 1
    file = next(tmp_path.glob("run/1/default/ocdbt.process_0/d/*"))
    file.write_bytes(file.read_bytes()[::-1])
    with pytest.raises(ValueError, match="is damaged"):
        gossamer.from_checkpoint(tmp_path / "run/1", TEMPLATE)


def test_a_users_file_in_an_old_checkpoint_stays_and_stops_nothing(bucket):
    train(10)
    bucket.put("run/10/scores.json", b"{}")
    for step in 20, 30:
        train(step, keep=1)
    assert bucket.list_entries("run") == ["10", "30"]
    assert bucket.list_entries("run/10") == ["scores.json"]


def test_a_refused_listing_is_no_empty_folder(bucket):
    train(9)
    with Checkpointer(FOLDER) as checkpointer:
        bucket.intercept = lambda method, name: 403
        with pytest.raises(OSError, match="Forbidden"):
            checkpointer.restore(TEMPLATE)
        bucket.intercept = allow
    assert train() == 9


def test_a_read_only_bucket_can_be_read_but_starts_no_training(bucket):
    def only_read(method, name):
        return None if method == "GET" else 403

    bucket.intercept = only_read
    with pytest.raises(OSError, match="no checkpoint can be written"):
        train()
    bucket.intercept = allow
    train(1)
    bucket.intercept = only_read
    assert train() == 1
    with Checkpointer(FOLDER) as checkpointer:
        checkpointer.restore(TEMPLATE)
        with pytest.raises(OSError, match="no checkpoint can be written"):
            checkpointer.step(2, TEMPLATE)


def test_rolling_back_and_saving_a_step_again(bucket):
    with Checkpointer(FOLDER) as checkpointer:
        for step in 1, 2:
            checkpointer.save(step, make_state(step))
        checkpointer.restore(TEMPLATE, step=1)
        for value in 7, 8:
            checkpointer.save(2, make_state(value))
    assert bucket.list_entries("run") == ["1", "2", "2-skipped-1"]
    for name, value in ("2", 8), ("2-skipped-1", 2):
        assert gossamer.from_checkpoint(f"{FOLDER}/{name}", TEMPLATE)["weights"][0] == value


def test_a_kill_at_any_request_of_saving_a_step_again_keeps_that_step(bucket):
    moments = []

    def remember(method, name):
        objects = {x: y for x, y in bucket.objects.copy().items() if locks.WRITER_LOCK not in x}
        if objects not in moments:
            moments.append(objects)

    with Checkpointer(FOLDER, keep=1) as checkpointer:
        checkpointer.save(3, make_state(3))
        bucket.intercept = remember
        checkpointer.save(3, make_state(3))
        bucket.intercept = allow
    assert bucket.list_entries("run") == ["3"]
    assert len(moments) > 20
    for number, objects in enumerate(moments):
        bucket.objects.clear()
        bucket.objects.update(objects)
        buckets.forget_listings(checkpoint_folder.locate(FOLDER))
        goes_on = number % 5 == 0  # A save takes several times as long as restoring.
        assert train(4 if goes_on else None, keep=1) == 3, sorted(objects)
        assert not goes_on or bucket.list_entries("run") == ["4"], sorted(objects)


def test_a_checkpoint_of_plain_orbax_resumes_and_stays(bucket):
    with ocp.CheckpointManager(FOLDER) as manager:
        manager.save(1, args=ocp.args.StandardSave(make_state(1)))
    assert train(2, keep=1) == 1
    assert bucket.list_entries("run") == ["1", "2"]


@pytest.mark.parametrize(
    ("status", "seconds"), [pytest.param(403, 0, id="refusal"), pytest.param(503, 60, id="outage")]
)
def test_a_failing_bucket_costs_only_its_saves(bucket, status, seconds, caplog):
    with Checkpointer(FOLDER, every_seconds=1e-12) as checkpointer:
        checkpointer.restore(TEMPLATE)
        end = time.monotonic() + seconds
        bucket.intercept = lambda *_: status if not seconds or time.monotonic() < end else None
        checkpointer.step(1, make_state(1))
        assert "could not save step 1" in caplog.text
        time.sleep(max(0, end - time.monotonic()))
        bucket.intercept = allow
        checkpointer.step(2, make_state(2))
    assert bucket.list_entries("run") == ["2"]
    assert train() == 2


OLD_WRITER = """
import loopback_bucket
loopback_bucket.switch_off_lookups()

import sys, time
import jax.numpy as jnp
from gossamer.core.runs import folder_lock
from gossamer.core.training import Checkpointer

folder_lock._RENEW_SECONDS, folder_lock._FROZEN_SECONDS = 0.2, 2.0
with Checkpointer("gs://models/run") as checkpointer:
    checkpointer.restore({"weights": jnp.zeros(100)})
    time.sleep(1)
    checkpointer.step(200, {"weights": jnp.full(100, 200.0)})
"""


def start_old_writer():
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parent)}
    command = [sys.executable, "-c", OLD_WRITER]
    return subprocess.Popen(command, env=variables, stderr=subprocess.PIPE, text=True)


def check_takeover(bucket, old_writer, wake_server=lambda: None):
    """Trains while the old writer is frozen, and checks that it stops when it wakes."""
    try:
        faults_test.wait_until_frozen(old_writer)
        assert train(150) == 100
        wake_server()
        old_writer.send_signal(signal.SIGCONT)
        errors = old_writer.communicate(timeout=300)[1]
    finally:
        old_writer.kill()
    assert train(300) == 150
    assert bucket.list_entries("run") == ["150", "300"]
    assert "has taken this folder over" in errors


@pytest.mark.parametrize(
    ("ending", "occurrence"),
    [("_gossamer_process_0", 1), ("/manifest.ocdbt", 1), (locks.WRITER_LOCK, 3)],
    ids=["late_in_a_save", "among_the_arrays", "renewing_its_lease"],
)
def test_a_writer_that_wakes_after_a_takeover_publishes_nothing(bucket, ending, occurrence):
    writes, has_woken = [], threading.Event()

    def freeze(method, name):
        if method == "POST" and name.endswith(ending):
            writes.append(name)
        if len(writes) == occurrence:
            bucket.intercept = allow
            old_writer.send_signal(signal.SIGSTOP)
            has_woken.wait(300)  # Its request, too, arrives only afterwards.

    train(100)
    bucket.intercept = freeze
    with start_old_writer() as old_writer:
        check_takeover(bucket, old_writer, wake_server=has_woken.set)


def test_a_renewal_that_is_confirmed_after_a_takeover_does_not_count(bucket, monkeypatch):
    put, leases = bucket.put, []

    def freeze_before_the_answer(name, content):
        if name.endswith(locks.WRITER_LOCK):
            leases.append(content)
            if len(leases) == 3:
                old_writer.send_signal(signal.SIGSTOP)
        return put(name, content)

    train(100)
    monkeypatch.setattr(bucket, "put", freeze_before_the_answer)
    with start_old_writer() as old_writer:
        check_takeover(bucket, old_writer)
