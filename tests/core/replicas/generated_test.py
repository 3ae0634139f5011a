"""Randomly drawn optax chains train as their NumPy references do, or are refused with a remedy.

GOSSAMER_CHAINS=2000 with ``-m release`` checks that many fresh chains. Each prints its seed, and
GOSSAMER_FIRST_SEED makes the fresh chains count up from a given seed, to repeat a failure.
"""

import os
import secrets

import pytest

from .generated import chains, parts

NUM_FIXED = 120
NUM_FRESH = int(os.environ.get("GOSSAMER_CHAINS", 300))

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:`optax.MultiSteps` sends gradients between nodes"),
]


def check(seed, log):
    program = chains.draw_program(seed)
    print(f"\nseed {seed}: {program}", flush=True)  # before it could hang
    print(chains.check(program, seed, lambda: log.text))


@pytest.mark.sampled(0, 20)
@pytest.mark.parametrize("seed", range(NUM_FIXED))
def test_a_fixed_chain_follows_its_reference(seed, fresh_log):
    check(seed, fresh_log)


def test_a_moving_average_leaves_masked_lean_steps_unchanged(fresh_log):
    options = parts.Options(3, chains.LEARNING_RATE, parts.adamw, parts.irregular, "awc", 2)
    step = {"engine": "across_nodes", "extras": "ema"}
    program = chains.Program(
        parts.lean_local_steps, options, False, (parts.dense_bias,), (), **step
    )
    assert chains.check(program, 0, lambda: fresh_log.text).startswith("right")


@pytest.mark.parametrize("exchange", [parts.all_reduce, parts.scalecom])
def test_a_guard_after_a_mean_takes_an_injected_learning_rate(exchange, fresh_log):
    options = parts.Options(3, chains.LEARNING_RATE, parts.guarded, parts.ring, "awc", 2)
    program = chains.Program(exchange, options, True, (), (), "shard_map", "nothing")
    assert chains.check(program, 0, lambda: fresh_log.text).startswith("right")


@pytest.mark.release
@pytest.mark.parametrize("number", range(NUM_FRESH))
def test_a_fresh_chain_follows_its_reference(number, fresh_log):
    first_seed = os.environ.get("GOSSAMER_FIRST_SEED")
    check(int(first_seed) + number if first_seed else secrets.randbits(48), fresh_log)
