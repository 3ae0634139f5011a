"""The table of the papers' models, and their launches at sizes that the table does not have."""

import pytest

from gossamer.benchmarks.devices import paper_speed

pytestmark = pytest.mark.checkout


def test_a_quantized_step_is_compared_with_the_float_one():
    step = {"launches": 2000, "roofline_ms": 10.0, "with_launches_ms": 20.0}
    table = paper_speed.format_table({"rnnt": step, "rnnt_int4_bac": step | {"roofline_ms": 12.5}})
    assert "| RNN-T: launches | counted | 2,000 |  |" in table
    assert "roofline time | estimated | 12.5 ms | 1.25 times float's 10.0 ms |" in table
