"""Programs that nobody thought of keep the laws of local steps, gossip and compression.

GOSSAMER_PROGRAMS=2000 with ``-m ""`` checks so many programs instead of a few dozen.
The third tier also checks fresh steps with metrics: as many as GOSSAMER_STEPS says, from a random
seed on, or from GOSSAMER_FIRST_SEED.
"""

import os
import secrets

import pytest

from gossamer.core.mesh_nodes.local_batch import mixing
from gossamer.core.mesh_nodes.partitioning import (
    dimensions,
    operations,
    planning,
    timing,
)
from gossamer.core.mesh_nodes.partitioning.distributions import VARYING, join

from .generated import laws

DEFAULT_NUMBER = 24
NUMBER = int(os.environ.get("GOSSAMER_PROGRAMS", DEFAULT_NUMBER))
# The gradient of a scan over the examples, the maximum of a total on three nodes, and weights that
# only choose a branch.
RARE_SEEDS = 59, 914, 1087
NUM_FIXED_STEPS = 16
NUM_FRESH_STEPS = int(os.environ.get("GOSSAMER_STEPS", "100"))
FIRST_FRESH_SEED = int(os.environ.get("GOSSAMER_FIRST_SEED", secrets.randbelow(2**40)))
MOST_TRIALS = 100  # programs, within which a planted fault must show

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("float64"),
    # Such small programs save no bytes, and random ones gather their examples at will.
    pytest.mark.filterwarnings("ignore:the step may send"),
]


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize("seed", sorted({*range(NUMBER), *RARE_SEEDS}))
def test_a_generated_program_keeps_the_laws(seed):
    try:
        laws.check(seed)
    except ValueError as error:
        # Rare programs mix their examples so much that no gradient is left to compress.
        if NUMBER == DEFAULT_NUMBER or "each node must compute its gradients" not in str(error):
            raise
        pytest.skip(f"refused: {error}")


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize("seed", range(NUM_FIXED_STEPS))
def test_generated_metrics_are_right_or_named(seed):
    laws.check_metrics(seed)


@pytest.mark.release
@pytest.mark.parametrize("number", range(NUM_FRESH_STEPS))
def test_fresh_metrics_are_right_or_named(number):
    print("seed", FIRST_FRESH_SEED + number)
    laws.check_metrics(FIRST_FRESH_SEED + number)


@pytest.mark.release
def test_a_metric_that_is_not_named_is_found(monkeypatch):
    monkeypatch.setattr(mixing, "find_mixed", lambda part, *_: [False] * len(part.outvars))
    with pytest.raises(AssertionError, match="the report does not name"):
        list(map(laws.check_metrics, range(MOST_TRIALS)))


def part_is_taken_for_the_total_beside_weights(patch):
    def wrong_join(distributions):
        distributions = list(distributions)
        return VARYING if VARYING in distributions else join(distributions)

    patch.setattr(planning, "join", wrong_join)
    total_is_taken_after_the_weights(patch)


def total_is_taken_after_the_weights(patch):
    choose = timing.choose
    patch.setattr(timing, "choose", lambda needs: choose(needs)._replace(at_once=frozenset()))


def both_factors_stay_partial(patch):
    patch.setattr(operations, "SUMS", operations.SUMS | {"mul"})


def largest_example_is_the_sum_of_the_nodes(patch):
    patch.setitem(dimensions.EXTREMES, "reduce_max", "sum")


@pytest.mark.release
@pytest.mark.parametrize(
    "plant",
    [
        part_is_taken_for_the_total_beside_weights,
        total_is_taken_after_the_weights,
        both_factors_stay_partial,
        largest_example_is_the_sum_of_the_nodes,
    ],
)
def test_a_planted_fault_is_found(plant, monkeypatch):
    def check_programs():
        for seed in range(MOST_TRIALS):
            print("seed", seed)
            laws.check(seed)

    plant(monkeypatch)
    with pytest.raises(AssertionError, match="Not equal to tolerance"):
        check_programs()
