import gc
import weakref

import pytest

from gossamer.speech.runtime.transcriber.prefixes import Prefix, Recombination, Rows, Table


class Sums:
    """A network whose state is the sum of the labels, and whose vector is twice that."""

    sizes, width = (1,), 1

    def __init__(self):
        self.runs = 0

    def __call__(self, tokens, states):
        self.runs += 1
        (sums,) = states
        sums = sums + tokens[:, None]
        return 2 * sums, [sums]


def test_equal_sequences_are_one():
    root = Prefix()
    first = root.extend(3).extend(1)
    assert root.extend(3).extend(1) is first
    assert root.extend(1).extend(3) is not first
    assert (first.labels(), first.length, root.labels()) == ([3, 1], 2, [])


@pytest.mark.release
def test_what_nobody_holds_is_forgotten():
    root = Prefix()
    reference = weakref.ref(root.extend(1))
    kept = weakref.ref(root.extend(2).extend(1)), root.extend(2)
    gc.collect()
    assert reference() is None
    assert kept[0]() is None
    assert root.extend(2) is kept[1]


def test_rows_are_taken_back_from_those_not_needed():
    rows, root = Rows(3), Prefix()
    first, second, third, fourth = (root.extend(label) for label in (1, 2, 3, 4))
    assert rows.assign([first, second, first], []) == [first, second]
    assert rows.assign([second, third], []) == [third]
    assert rows.assign([fourth], keep=[third]) == [fourth]
    assert [first.row, second.row] == [None, None]
    assert {third.row, fourth.row} < {0, 1, 2}
    assert third.row != fourth.row


def test_a_table_runs_when_it_is_asked():
    network = Sums()
    table = Table(network, 4)
    table.start(0)
    table.append([1, 2], [0, 0], [5, 7])
    table.append([3], [0], [9])
    assert set(table.behind) == {1, 2, 3}
    table.catch_up([0, 1, 3])
    table.catch_up([1])
    assert network.runs == 2
    assert table.vectors[:, 0].tolist() == [0, 10, 0, 18]
    table.append([0], [1], [1])
    table.catch_up([0])
    assert table.vectors[0] == 12


def test_the_worse_of_two_prefixes_with_one_ending_leaves_with_its_children():
    root, recombination = Prefix(), Recombination(context=1)
    first, second, third = (root.extend(label).extend(9) for label in (1, 2, 3))
    beam = [first.extend(5), second, third]
    assert recombination.enter(first, 7, -2.0, beam) == beam
    assert recombination.enter(second, 8, -3.0, beam) == beam  # at another frame
    assert recombination.enter(second, 7, -3.0, beam) == [beam[0], third]
    assert recombination.enter(third, 7, -1.0, beam) == [second, third]
    assert recombination.enter(second, 7, -3.0, [second]) == [second]  # its rival has left
