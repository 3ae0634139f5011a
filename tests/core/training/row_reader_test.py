"""Rows are read at once only if they wait for their storage, and always arrive in order."""

import threading
from types import SimpleNamespace

import pytest

from gossamer.core.training import row_reader


class Storage:
    """Rows that advance simulated clocks, and note the threads that read them."""

    def __init__(self, monkeypatch, waits, works):
        self.waits, self.works, self.wall, self.cpu, self.threads = waits, works, 0.0, 0.0, []
        clocks = SimpleNamespace(perf_counter=lambda: self.wall, thread_time=lambda: self.cpu)
        monkeypatch.setattr(row_reader, "time", clocks)

    def __call__(self, row):
        self.wall += self.waits + self.works
        self.cpu += self.works
        self.threads.append(threading.current_thread())
        return None if row == 5 else -row


@pytest.mark.parametrize(
    ("waits", "works", "concurrent", "in_caller"),
    [(0, 1e-5, True, 16), (2e-3, 0.05, True, 16), (5e-3, 2e-3, True, 8), (5e-3, 0, False, 16)],
)
def test_only_rows_that_wait_go_to_threads(monkeypatch, waits, works, concurrent, in_caller):
    storage, read_rows = Storage(monkeypatch, waits, works), row_reader.RowReader(concurrent)
    for _ in range(2):
        assert read_rows(storage, range(8)) == [0, -1, -2, -3, -4, None, -6, -7]
    assert storage.threads.count(threading.current_thread()) == in_caller


def test_sixteen_rows_are_under_way_until_the_storage_is_fast_again(monkeypatch):
    monkeypatch.setattr(row_reader, "_CONCURRENT_BATCHES", 2)
    storage, read_rows = Storage(monkeypatch, 5e-3, 0), row_reader.RowReader()
    read_rows(storage, range(9))
    together = threading.Barrier(16, timeout=60)
    assert sorted(read_rows(lambda _: together.wait(), range(16))) == list(range(16))
    storage.waits, storage.threads = 0, []
    read_rows(storage, range(8))
    assert set(storage.threads) == {threading.current_thread()}


def test_slow_rows_count_across_small_batches(monkeypatch):
    storage, read_rows = Storage(monkeypatch, 5e-3, 0), row_reader.RowReader()
    for _ in range(10):
        read_rows(storage, [1])
    assert [x == threading.current_thread() for x in storage.threads] == [True] * 8 + [False] * 2


def test_the_error_of_a_row_reaches_the_caller(monkeypatch):
    storage = Storage(monkeypatch, 5e-3, 0)
    with pytest.raises(ZeroDivisionError):
        row_reader.RowReader()(lambda row: storage(1 / (10 - row)), range(12))
