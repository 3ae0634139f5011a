"""Gives each test the time limit of its tier, which pytest-timeout enforces.

At the limit its signal fails the test where it waits, and fixtures end what they have started.
Python heeds no signal inside XLA or another extension. So a little later a thread of `faulthandler`
prints where all threads are and ends the process; pytest-xdist then names the test, and goes on.
"""

import faulthandler
import os
import sys

import pytest

# Of the three tiers: more than twice what their longest tests take with empty caches on a machine
# that is four times slower than a Skylake Xeon of 2 GHz.
FIRST_SECONDS, SLOW_SECONDS, RELEASE_SECONDS = 300, 1800, 4 * 3600
GRACE = 0.2  # the share of its limit in which a failed test may clean up
TERMINAL = pytest.StashKey[int]()  # a descriptor of the standard error that is not captured


def pytest_configure(config):
    config.stash[TERMINAL] = os.dup(sys.__stderr__.fileno())
    config.add_cleanup(lambda: os.close(config.stash[TERMINAL]))


@pytest.hookimpl(trylast=True)  # once the tiers are marked
def pytest_collection_modifyitems(config, items):
    if config.getoption("timeout") is None:
        for item in items:
            item.add_marker(pytest.mark.timeout(find_limit(item)))


def find_limit(item):
    if item.get_closest_marker("release"):
        return RELEASE_SECONDS
    return SLOW_SECONDS if item.get_closest_marker("slow") else FIRST_SECONDS


# These two hooks return None, so pytest-timeout sets and cancels its own timer as well.
def pytest_timeout_set_timer(item, settings):
    terminal = item.config.stash[TERMINAL]
    faulthandler.dump_traceback_later(settings.timeout * (1 + GRACE), file=terminal, exit=True)


def pytest_timeout_cancel_timer():
    faulthandler.cancel_dump_traceback_later()
