"""What the tests of the papers' experiments share."""

import pytest

from gossamer.papers import mapped_runs


@pytest.fixture
def map_as_on_an_accelerator(monkeypatch):
    """Returns a function after whose call runs are mapped together, on devices of some bytes."""

    def start(device_bytes=1e9):
        monkeypatch.setattr(mapped_runs, "has_accelerator", lambda: True)
        monkeypatch.setattr(mapped_runs, "_device_bytes", lambda: device_bytes)

    return start
