"""BLAS has one thread within our calls, and the user's number everywhere else."""

import threading

import pytest

from gossamer.core.kernels import blas


def test_the_users_threads_return_also_after_an_error(count_blas_threads):
    @blas.single_threaded()
    def fail():
        with blas.single_threaded():
            pass
        assert count_blas_threads() == {1}
        raise KeyError

    for _ in range(2):
        with pytest.raises(KeyError):
            fail()
        assert count_blas_threads() == {2}


def test_calls_that_overlap_restore_the_users_threads_in_any_order(count_blas_threads):
    has_begun, may_end = threading.Event(), threading.Event()

    @blas.single_threaded()
    def other_call():
        has_begun.set()
        may_end.wait(30)

    thread = threading.Thread(target=other_call)
    with blas.single_threaded():
        thread.start()
        assert has_begun.wait(30)
        assert count_blas_threads() == {1}
    may_end.set()
    thread.join(30)
    assert count_blas_threads() == {2}
