"""With the argument `release`, `quantize` computes what that release computed.

If a test here fails, change the code and not the table: stored models need these rules.
"""

import json
import warnings
from pathlib import Path

import numpy as np
import pytest

from . import quantization_idioms as idioms

LINES = Path(__file__).with_name("quantization_table.jsonl").read_text("utf-8").splitlines()
TABLE = {(entry["idiom"], entry["release"]): entry for entry in map(json.loads, LINES)}
RELEASES = sorted({release for _, release in TABLE}, key=lambda name: int(name.split(".")[1]))


def check_entry(name, release, jit):
    """Compares an idiom with its entry; without `release`, with that of the last release."""
    expected = TABLE[name, release or RELEASES[-1]]
    with warnings.catch_warnings(action="ignore", category=UserWarning):  # of weights left in float
        arrays = idioms.draw_arrays(name, expected["seed"])
        found = idioms.run(name, *arrays, jit=jit, release=release)
    label = f"release={release}"
    assert found["weights"] == expected["weights"], label
    np.testing.assert_allclose(
        found["outputs"], expected["outputs"], atol=idioms.TOLERANCE, err_msg=label
    )


@pytest.mark.parametrize(
    "jit",
    [
        pytest.param(False, marks=pytest.mark.slow, id="eager"),
        pytest.param(True, marks=pytest.mark.release, id="jit"),
    ],
)
@pytest.mark.parametrize("name", idioms.IDIOMS)
def test_an_idiom_is_quantized_as_each_release_did(name, jit):
    for release in *RELEASES, None:
        check_entry(name, release, jit)


def test_the_table_has_every_idiom_for_every_release():
    assert {"0.5.0", "0.6.0", "0.7.0", "0.10.0", "0.11.0", "0.12.0"} <= set(RELEASES)
    assert set(TABLE) == {(name, release) for name in idioms.IDIOMS for release in RELEASES}
