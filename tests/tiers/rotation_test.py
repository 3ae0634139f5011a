import re
import subprocess
import sys
import types
from pathlib import Path

import pytest

from . import rotation
from .sampling_test import Case

ROOT = Path(__file__).parents[2]


def find_share(name, *decorators):
    marks = {decorator.name: decorator.mark for decorator in decorators}
    return rotation.find_share(Case(nodeid=f"a_test.py::{name}", marks=marks))


def test_a_grid_is_spread_over_all_shares():
    shares = {find_share(f"test_grid[{number}]", pytest.mark.release) for number in range(500)}
    assert shares == set(range(rotation.NUM_SHARES))


@pytest.mark.parametrize(
    "marks", [[], [pytest.mark.slow], [pytest.mark.release, pytest.mark.on_demand]]
)
def test_other_tiers_and_tests_on_demand_are_in_no_share(marks):
    assert find_share("test_alone", *marks) is None


def start_share(cases, commit, *, whole=False):
    """Returns the cases that the plugin selects, in its order."""
    config = types.SimpleNamespace(
        getoption={"share": commit, "whole_share": whole}.get,
        hook=types.SimpleNamespace(pytest_deselected=lambda items: None),
        stash={},
    )
    marks = {"release": pytest.mark.release.mark}
    items = [Case(nodeid=name, marks=marks, config=config) for name in cases]
    rotation.pytest_collection_modifyitems(config, items)
    return items


def list_grid(path):
    return [f"{path}::test_grid[{number}]" for number in range(500)]


def test_commits_of_one_share_order_it_differently():
    first, second = (
        [item.nodeid for item in start_share(list_grid("a_test.py"), commit)]
        for commit in (1, 1 + rotation.NUM_SHARES)
    )
    assert first != second
    assert sorted(first) == sorted(second)


@pytest.mark.parametrize(
    ("folder", "seconds", "whole", "starts"),
    [
        ("speech", 0, False, True),
        ("speech", rotation.BUDGET_SECONDS + 1, False, False),
        ("speech", rotation.BUDGET_SECONDS + 1, True, True),
        ("core/gossip", 100 * rotation.BUDGET_SECONDS, False, True),
    ],
)
def test_a_case_starts_only_within_its_budget(folder, seconds, whole, starts, monkeypatch):
    clock = types.SimpleNamespace(monotonic=lambda: 1000)
    monkeypatch.setattr(rotation, "time", clock)
    case = start_share(list_grid(f"tests/{folder}/a_test.py"), 1, whole=whole)[0]
    clock.monotonic = lambda: 1000 + seconds
    try:
        rotation.pytest_runtest_setup(case)
    except pytest.skip.Exception:
        assert not starts
    else:
        assert starts


def collect(*options):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "tests/mapped/table_test.py"]
    listed = subprocess.check_output([*command, *options], cwd=ROOT, text=True)
    return set(re.findall(r"(?m)^tests/.*", listed))


@pytest.mark.release
@pytest.mark.checkout
def test_two_commits_run_different_cases_of_the_third_tier():
    first, second = collect("--share=5a5dfe40"), collect("--share=5a5dfe41")
    assert first
    assert second
    assert first.isdisjoint(second)
    assert first | second < collect("-m", "release")
