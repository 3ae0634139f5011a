import re
import subprocess
import sys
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
