"""The model that `examples/train_rnnt.py` of release 0.10.0 saved opens in today's example."""

import runpy
from pathlib import Path

import numpy as np
import pytest

import gossamer

from . import rnnt_example

EXAMPLE = Path(__file__).parents[2] / "examples/train_rnnt.py"


@pytest.mark.slow
def test_the_saved_model_gives_its_stored_outputs(unpack):
    unpack("rnnt-0.10.0", odd=False)
    example = runpy.run_path(str(EXAMPLE))
    words = ["", *Path("rnnt", example["WORDS_FILE"]).read_text(encoding="utf-8").split()]
    model = example["create_model"](words)
    params = gossamer.load_pretrained(Path("rnnt", example["MODEL_FILE"]), model).params

    found = rnnt_example.measure(example, model, params)

    assert words == rnnt_example.WORDS
    with np.load("rnnt/outputs.npz") as stored:
        # Another processor may round an 8-bit activation to the neighboring value.
        np.testing.assert_allclose(found["frames"], stored["frames"], atol=0.02)
        for labels, expected in zip(found["labels"], stored["labels"], strict=True):
            assert labels[labels > 0].tolist() == expected[expected > 0].tolist()
