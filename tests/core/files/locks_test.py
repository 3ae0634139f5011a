import concurrent.futures
import errno
import fcntl
import subprocess
import sys

import pytest

from gossamer.core.files import locks

HOLD = """
import pathlib, sys
from gossamer.core.files import locks
with getattr(locks, sys.argv[1])(pathlib.Path(sys.argv[2])):
    print("at work", flush=True)
    input()
"""


@pytest.fixture
def start_worker():
    """``(name of a lock, path) -> process`` that holds the lock until it is killed."""
    workers = []

    def start(kind, path):
        command = [sys.executable, "-c", HOLD, kind, path]
        workers.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert workers[-1].stdout.readline() == b"at work\n"
        return workers[-1]

    yield start
    for worker in workers:
        worker.kill()
        worker.communicate()


def enter(lock, path):
    with lock(path):
        pass


@pytest.mark.slow
def test_the_work_of_a_killed_process_is_taken_over(tmp_path, start_worker):
    worker = start_worker("one_at_a_time", tmp_path)
    assert locks.is_busy(tmp_path)
    worker.kill()
    with locks.one_at_a_time(tmp_path):
        assert worker.wait() != 0
    assert not locks.is_busy(tmp_path)


@pytest.mark.release
@pytest.mark.parametrize("lock", [locks.sole_writer, locks.sole_writer_of_file])
def test_a_second_writer_is_refused_until_the_first_is_killed(lock, tmp_path, start_worker):
    worker = start_worker(lock.__name__, tmp_path / "run")
    (tmp_path / "link").symlink_to("run")
    for name in ("run", "link"):
        with pytest.raises(ValueError, match=f"{name}: .*another process.*wait for its end"):
            enter(lock, tmp_path / name)
    enter(lock, tmp_path / "neighbor")
    worker.kill()
    worker.wait()
    enter(lock, tmp_path / "run")
    assert not [*tmp_path.rglob("*.lock")]


def test_calls_nest_in_one_thread_and_exclude_another(tmp_path):
    with locks.sole_writer(tmp_path), concurrent.futures.ThreadPoolExecutor() as pool:
        enter(locks.sole_writer, tmp_path)
        with pytest.raises(locks.InUseError):
            pool.submit(enter, locks.sole_writer, tmp_path).result()


def test_only_folders_that_were_made_and_stayed_empty_go(tmp_path):
    (tmp_path / "mine").mkdir()
    enter(locks.sole_writer, tmp_path / "mine")
    enter(locks.sole_writer, tmp_path / "mine/runs/refused")
    with locks.sole_writer(tmp_path / "runs/done"):
        (tmp_path / "runs/done/result").touch()
    left = sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*"))
    assert left == ["mine", "runs", "runs/done", "runs/done/result"]


def test_a_lock_on_a_file_that_its_holder_has_just_removed_does_not_count(tmp_path, monkeypatch):
    flock, locked = fcntl.flock, []

    def remove_then_lock(descriptor, operation):
        if not locked:
            (tmp_path / locks.WRITER_LOCK).unlink()
        locked.append(flock(descriptor, operation))

    monkeypatch.setattr(fcntl, "flock", remove_then_lock)
    with locks.sole_writer(tmp_path):
        assert (tmp_path / locks.WRITER_LOCK).exists()


@pytest.mark.parametrize(("folder", "file"), [(0o700, 0o600), (0o775, 0o664)])
def test_whoever_may_write_the_folder_may_lock_it(folder, file, tmp_path):
    tmp_path.chmod(folder)
    with locks.sole_writer(tmp_path):
        assert (tmp_path / locks.WRITER_LOCK).stat().st_mode & 0o777 == file


@pytest.mark.slow
def test_a_refused_writer_leaves_the_lease_and_the_next_holder_clears_it(tmp_path, start_worker):
    worker, file = start_worker("sole_writer", tmp_path), tmp_path / locks.WRITER_LOCK
    file.write_text("lease")
    with pytest.raises(locks.InUseError):
        enter(locks.sole_writer, tmp_path)
    assert file.read_text() == "lease"
    worker.kill()
    worker.wait()
    with locks.sole_writer(tmp_path):
        assert file.read_text() == ""


def test_work_goes_on_where_a_file_system_has_no_locks(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", refuse)
    with locks.sole_writer(tmp_path):
        assert not [*tmp_path.iterdir()]
