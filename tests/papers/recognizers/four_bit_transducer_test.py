"""The full experiment's design follows from its stored pilot."""

import json
from pathlib import Path

import pytest

from gossamer.papers import claims
from gossamer.papers.recognizers import four_bit_transducer

pytestmark = pytest.mark.checkout


def stored(name):
    path = Path(__file__).parents[3] / f"docs/papers/results/{name}.json"
    return json.loads(path.read_text(encoding="utf-8"))["results"]["transducer"]


def test_the_design_has_the_pilots_rate_and_enough_power():
    pilot, plan = stored("2108.12074-pilot"), four_bit_transducer.FULL
    assert float(four_bit_transducer.choose_rate(pilot)) == plan.rate
    assert min(four_bit_transducer.predict_powers(pilot).values()) >= claims.POWER
    assert len(stored("2108.12074")["words"]) == plan.splits
