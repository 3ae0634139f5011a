"""A plugin of pytest that gives each test a time limit, so that no wait lasts for ever.

At the limit a signal fails the test where it waits, and its fixtures end what they have started.
Python heeds no signal inside XLA or another extension. So a little later a thread of `faulthandler`
prints where all threads are and ends the process; pytest-xdist then names the test, and goes on.
"""

import contextlib
import faulthandler
import os
import signal
import sys

import pytest

# Of the three tiers: more than twice what their longest tests take with empty caches on a machine
# that is four times slower than the Xeon of BUILD.md.
FIRST_SECONDS, SLOW_SECONDS, RELEASE_SECONDS = 300, 1800, 4 * 3600
GRACE = 0.2  # the share of its limit in which a failed test may clean up
TERMINAL = pytest.StashKey[int]()  # a descriptor of the standard error that is not captured


def pytest_addoption(parser):
    parser.addoption(
        "--time-limit",
        type=float,
        metavar="SECONDS",
        help="of each test, in place of that of its tier; 0 for none",
    )


def pytest_configure(config):
    config.stash[TERMINAL] = os.dup(sys.__stderr__.fileno())
    config.add_cleanup(lambda: os.close(config.stash[TERMINAL]))


def find_limit(item):
    """The seconds that a test's setup, its call and its teardown may each take."""
    if (chosen := item.config.getoption("time_limit")) is not None:
        return chosen
    if item.get_closest_marker("release"):
        return RELEASE_SECONDS
    return SLOW_SECONDS if item.get_closest_marker("slow") else FIRST_SECONDS


@contextlib.contextmanager
def limited(item):
    seconds = find_limit(item)

    def fail(*_):
        pytest.fail(f"{item.nodeid} has taken more than {seconds:g} s; see --time-limit.")

    signal.signal(signal.SIGALRM, fail)
    if seconds:
        signal.setitimer(signal.ITIMER_REAL, seconds)
        terminal = item.config.stash[TERMINAL]
        faulthandler.dump_traceback_later(seconds * (1 + GRACE), file=terminal, exit=True)
    try:
        yield
    finally:
        cancel()


def cancel():
    signal.setitimer(signal.ITIMER_REAL, 0)
    faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    with limited(item):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    with limited(item):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    with limited(item):
        return (yield)


def pytest_enter_pdb():
    cancel()
