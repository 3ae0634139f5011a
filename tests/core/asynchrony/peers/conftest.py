"""The network of peers in one process."""

import pytest

from gossamer.core.asynchrony.peers import arrival, exchanges, peer

from .network import Network


@pytest.fixture
def network(monkeypatch):
    monkeypatch.setattr(exchanges, "_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(exchanges, "_CODING_SHARE", 1.0)
    monkeypatch.setattr(arrival, "_ROUND_SECONDS", 0.01)
    monkeypatch.setattr(peer, "_LINGER_SECONDS", 0.0)
    network = Network()
    with network.stack:
        yield network
