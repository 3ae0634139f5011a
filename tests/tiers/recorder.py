"""A plugin of pytest that notes what each test costs, and which statements it runs.

Each process appends lines of JSON to a file of its own in the folder of the recording. A fixture
that tests share has a line too, so that its cost is not laid on the test that happens to be first.
"""

import builtins
import json
import mmap
import os
from pathlib import Path

import numpy as np
import pytest

from .statements import FLAGS_VARIABLE

FOLDER_VARIABLE = "GOSSAMER_TEST_RECORDING"


def processor_seconds():
    """The time of this process, and of those that it has started and waited for."""
    return sum(os.times()[:4])


def take_peak_megabytes():
    """The most resident memory since the last call, on Linux."""
    status = dict(line.split(":") for line in Path("/proc/self/status").read_text().splitlines())
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak, see proc(5)
    return int(status["VmHWM"].split()[0]) // 1024


class Recorder:
    def __init__(self, folder, flags):
        self.lines = folder / f"tests-{os.getpid()}.jsonl"
        self.flags = np.memmap(flags, np.uint8)
        self.outcome = "passed"
        self.noted_seconds = 0.0

    def unnoted_seconds(self):
        return processor_seconds() - self.noted_seconds

    def take_statements(self):
        statements = np.flatnonzero(self.flags)
        self.flags[statements] = 0
        return statements

    def note(self, start, **fields):
        seconds = self.unnoted_seconds() - start
        self.noted_seconds += seconds
        fields |= {"seconds": round(seconds, 3), "statements": self.take_statements().tolist()}
        with self.lines.open("a") as lines:
            lines.write(json.dumps(fields) + "\n")

    def pytest_collection_finish(self):
        self.note(0.0, collection=True, megabytes=take_peak_megabytes())

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope == "function":
            return (yield)
        start = self.unnoted_seconds()
        earlier = self.take_statements()
        try:
            return (yield)
        finally:
            self.note(start, fixture=fixturedef.argname, place=fixturedef.baseid)
            self.flags[earlier] = 1

    def pytest_runtest_logreport(self, report):
        if not report.passed:
            self.outcome = report.outcome

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self.outcome = "passed"
        start = self.unnoted_seconds()
        result = yield
        self.note(
            start,
            test=item.nodeid,
            outcome=self.outcome,
            marks=sorted({mark.name for mark in item.iter_markers()}),
            fixtures=item.fixturenames,
            megabytes=take_peak_megabytes(),
        )
        return result


def pytest_configure(config):
    if config.getoption("numprocesses") and not hasattr(config, "workerinput"):
        return  # the process that hands out the tests runs none
    folder = Path(os.environ[FOLDER_VARIABLE])
    flags = folder / f"flags-{os.getpid()}"
    flags.write_bytes(bytes((folder / "flags").stat().st_size))
    os.environ[FLAGS_VARIABLE] = str(flags)  # for the processes that tests start
    with flags.open("r+b") as file:  # and for this one, whose conftest has imported the package
        builtins.__ran__ = mmap.mmap(file.fileno(), 0)
    config.pluginmanager.register(Recorder(folder, flags))
