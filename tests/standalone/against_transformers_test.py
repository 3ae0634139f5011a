"""Whole exported models against transformers: from texts to logits, up to their full length."""

import importlib.util
import json
import subprocess
import sys

import numpy as np
import onnxruntime
import pytest

import gossamer
from gossamer.cli.main import main
from gossamer.core.quantization.packed.network import describe
from gossamer.standalone._sources import open_source
from gossamer.standalone.model import StandaloneModel

from . import miniatures

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs the extra `torch`"),
]
ROUNDING = 2e-5  # of sums of float32 through a layer, in another order


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("miniatures")
    command = [sys.executable, "-P", miniatures.__file__, folder, *miniatures.MODELS]
    subprocess.run(command, check=True)
    return folder


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))


@pytest.mark.parametrize("name", miniatures.MODELS)
def test_in_float_a_model_gives_the_logits_of_transformers(name, models):
    path, (apply, params), reader, head, is_export = open_source(str(models / name))
    longest = miniatures.MODELS[name][-1]
    assert (reader.max_length, is_export) == (longest, False)
    model = StandaloneModel(apply, params, describe(apply, params).report, reader, head)
    expected = json.loads((models / name / "expected.json").read_text())
    logits = model(miniatures.draw_texts(longest))
    np.testing.assert_allclose(logits, expected["logits"], atol=ROUNDING)

    batch = {x.name: np.array(expected["batch"][x.name]) for x in apply.inputs}
    logits = model(batch)
    np.testing.assert_allclose(logits[1:], expected["batch_logits"][1:], atol=ROUNDING)
    # For a row of padding alone, PyTorch's export itself differs from PyTorch.
    (of_export,) = onnxruntime.InferenceSession(path).run(None, batch)
    np.testing.assert_allclose(logits[0], of_export[0], atol=ROUNDING)


@pytest.mark.parametrize("name", ["bert", "xlm-roberta"])
def test_the_file_of_the_command_keeps_length_and_side(name, models, tmp_path):
    samples, output = tmp_path / "texts.txt", tmp_path / "small.safetensors"
    words = np.random.default_rng(0).choice(
        miniatures.WORDS, (200, 5)
    )  # so few that some are joined
    samples.write_text("\n".join(map(" ".join, words)))
    options = ["--samples", str(samples), "--output", str(output), "--bits", "8"]
    assert main(["quantize", str(models / name), *options]) == 0
    logits = gossamer.load_pretrained(output)(miniatures.draw_texts(miniatures.MODELS[name][-1]))
    expected = np.array(json.loads((models / name / "expected.json").read_text())["logits"])
    # Some twenty roundings to a byte, each of which adds a ten-thousandth of the variance.
    assert np.mean((logits - expected) ** 2) < 2e-3 * np.mean(expected**2)
