import collections
import re
import subprocess
import sys
import types
from pathlib import Path

import pytest

from . import sampling


class Case(types.SimpleNamespace):
    """What `mark_tiers` asks of pytest's items."""

    def get_closest_marker(self, name):
        return self.marks.get(name)

    def add_marker(self, decorator):
        self.marks[decorator.name] = decorator.mark


def find_tiers(names, *decorators):
    marks = {decorator.name: decorator.mark for decorator in decorators}
    cases = [Case(name=name, nodeid=f"a_test.py::{name}", marks=dict(marks)) for name in names]
    sampling.mark_tiers(cases)
    return {case.name: 1 + ("slow" in case.marks) + ("release" in case.marks) for case in cases}


GRID = [f"test_grid[{number}]" for number in range(10)]


@pytest.mark.parametrize(
    ("marks", "counts"),
    [
        ([], [10, 0, 0]),
        ([pytest.mark.release], [0, 0, 10]),
        ([pytest.mark.sampled(2)], [2, 8, 0]),
        ([pytest.mark.sampled(2, 6)], [2, 4, 4]),
        ([pytest.mark.sampled(0, 2, always=["3", "7"])], [2, 2, 6]),
        ([pytest.mark.sampled(2, 6), pytest.mark.slow], [0, 6, 4]),
    ],
)
def test_each_case_has_one_tier(marks, counts):
    tiers = [*find_tiers(GRID, *marks).values()]
    assert [tiers.count(tier) for tier in (1, 2, 3)] == counts


def test_a_sample_is_of_its_own_grid_in_any_order():
    alone = find_tiers(GRID, pytest.mark.sampled(2, 6))
    among_others = find_tiers([*GRID[::-1], "test_other[0]"], pytest.mark.sampled(2, 6))
    assert among_others == alone | {"test_other[0]": 1}


# How many cases of the headline transforms each test has in the first tier.
HEADLINE_TESTS = {
    "conventions_test.py::test_conventions_of_optax_hold": 16,
    "gossip/gossip_engines_test.py::test_battery": 3,
    "gradient_compression/diloco_recipe_test.py::test_all_engines_agree_with_injected_hyperparameters": 1,  # noqa: E501
    "gradient_compression/error_feedback_test.py::test_battery": 2,
    "mesh_nodes/exchange_bytes_test.py::test_a_node_sends_what_the_algorithm_needs": 3,
    "quantization/qat_transform_test.py::test_sparse_gradients_and_gossip_act_on_the_float_weights": 1,  # noqa: E501
}


@pytest.mark.release
@pytest.mark.checkout
def test_the_headline_transforms_are_in_the_first_tier():
    """A renamed case would otherwise leave `always` unnoticed."""
    tests = [f"tests/core/{name}" for name in HEADLINE_TESTS]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "not slow", *tests]
    listed = subprocess.check_output(command, cwd=Path(__file__).parents[2], text=True)
    assert collections.Counter(re.findall(r"(?m)^tests/core/([\w/.:]+)", listed)) == HEADLINE_TESTS
