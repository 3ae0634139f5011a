"""An EMA of the weights works with gossip on graphs whose nodes send to single neighbors."""

import dataclasses

import pytest

from ..replicas.generated import chains, parts
from ..replicas.small_programs import OPTIONS, program


@pytest.mark.release
@pytest.mark.parametrize("topology", [parts.ring, parts.exponential, parts.one_peer_exponential])
def test_a_step_with_a_moving_average_trains_on_four_nodes(topology):
    options = dataclasses.replace(OPTIONS, topology=topology)
    chosen = program(options=options, engine="across_nodes", extras="ema")
    assert chains.check(chosen, seed=0).startswith("right")
