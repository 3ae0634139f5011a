"""The address at which CPU collectives listen; the routes and the coordinator are mocks."""

from unittest import mock

import pytest

from gossamer.core.guards import gloo_address


@pytest.mark.parametrize(
    ("coordinator", "other_address", "expected"),
    [("localhost", "", "127.0.0.1"), ("localhost", "second", "own"), ("first", "", "own")],
)
def test_collectives_listen_on_the_network_only_with_another_host(
    monkeypatch, coordinator, other_address, expected
):
    routes = {"localhost": None, "first": "own", "second": "own"}
    monkeypatch.setattr(gloo_address, "_find_source_address", routes.__getitem__)
    state = mock.Mock(coordinator_address=f"{coordinator}:1", process_id=0, num_processes=2)
    state.client.blocking_key_value_get.side_effect = ["", other_address]
    assert gloo_address._choose_address(state) == expected
