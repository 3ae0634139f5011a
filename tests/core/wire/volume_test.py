"""Groups of devices in each notation of XLA, and the bytes that leave their nodes."""

import numpy as np
import pytest

from gossamer.core.wire import hlo, volume

ACROSS = [[0, 4], [1, 5], [2, 6], [3, 7]]


def collective(groups, kind="all-reduce"):
    return hlo.Instruction("sum", "f32[25]", kind, f"%x), channel_id=1, {groups}, to_apply=%add")


@pytest.mark.parametrize(
    ("notation", "groups"),
    [
        ("replica_groups={{0,4},{1,5},{2,6},{3,7}}", ACROSS),
        ("replica_groups=[4,2]<=[2,4]T(1,0)", ACROSS),
        ("replica_groups=mesh['a'=2,'b'=4] {'a'}", ACROSS),
        ("replica_groups=mesh['a'=4,'b'=2], device_ids=([2,4]T(1,0)) {'b'}", ACROSS),
        ("replica_groups=mesh['a'=8] {'a':(1)2}", ACROSS),
        ("replica_groups=mesh['a'=2,'b'=4] {'b':(2)2}", [[0, 1], [2, 3], [4, 5], [6, 7]]),
        ("replica_groups={}", [list(range(8))]),
    ],
)
def test_notations(notation, groups):
    assert hlo.device_groups(collective(notation), 8) == groups


def test_an_unknown_notation_is_refused():
    with pytest.raises(ValueError, match="a notation that gossamer lacks"):
        hlo.device_groups(collective("replica_groups=new(2)"), 8)


@pytest.mark.parametrize(
    ("kind", "groups", "sent"),
    [
        ("all-reduce", "replica_groups=[1,8]<=[8]", 100),  # summed inside the node first
        ("all-reduce", "replica_groups=[4,2]<=[2,4]T(1,0)", 400),
        ("all-reduce", "replica_groups=[2,4]<=[8]", 0),
        ("all-gather", "replica_groups=[1,8]<=[8]", 400),
        ("all-to-all", "replica_groups=[1,8]<=[8]", 200),
        ("collective-permute", "source_target_pairs={{0,1},{3,4},{7,0},{2,2}}", 100),
    ],
)
def test_bytes_that_leave_each_of_two_nodes(kind, groups, sent):
    found = volume.measure(collective(groups, kind), {"x": "f32[25]"}, np.arange(8) // 4)
    assert found.sent == sent
