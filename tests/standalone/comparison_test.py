"""The warnings at the end of `gossamer quantize`."""

import pytest

from gossamer.standalone._comparison import Figures, find_warnings

GOOD = Figures(0.01, True, 1.0, "gossamer", 2.0, "ONNX Runtime")


@pytest.mark.parametrize(
    ("changes", "bits", "words"),
    [
        ({}, 4, None),
        ({"divergence": 0.07, "in_nats": False}, 4, None),
        ({"divergence": 0.07}, 4, "`--bits 8`"),
        ({"divergence": float("nan")}, 8, "`--activation-bits 32`"),
        ({"seconds": 5.4}, 4, "2.7 times as long as the float model in ONNX Runtime; keep"),
        ({"seconds": 5.4, "runtime": "ONNX Runtime"}, 4, "ends in .safetensors"),
    ],
)
def test_a_result_that_is_far_from_float_or_slower_gets_a_remedy(changes, bits, words):
    warnings = find_warnings(GOOD._replace(**changes), weight_bits=bits, activation_bits=8)
    assert [words in warning for warning in warnings] == ([True] if words else [])
