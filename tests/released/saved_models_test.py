"""Speech models that a script saved with a release give their outputs, and its loaders go on."""

import json
from pathlib import Path

import jax
import numpy as np
import pytest
from flax import traverse_util

import gossamer

from . import saved_models

QUANTIZED = [name for name in saved_models.MODELS if not name.endswith("float")]
# All its logits are zero, so that the order of ties alone chose the release's transcripts.
UNIFORM = "transducer-int4_paper"
ROUNDING = 1e-5  # of logits below 1, on another processor


@pytest.fixture(params=["0.11.0", "0.12.0"])
def release(request):
    return request.param


@pytest.fixture(autouse=True)
def expected(release, unpack):
    unpack(f"saved-models-{release}")
    return json.loads(Path("saved/expected.json").read_bytes())


def read_trained(name):
    """Returns the float module, its inputs, and the stored variables and outputs."""
    with np.load(f"saved/{name}.npz") as file:
        arrays = dict(file)
    outputs = arrays.pop("outputs")
    model, inputs = saved_models.create(name, outputs.shape[-1])
    return model, inputs, traverse_util.unflatten_dict(arrays, sep="|"), outputs


@pytest.mark.sampled(1)
@pytest.mark.filterwarnings("ignore::UserWarning")  # untrained models reach the limit on labels
@pytest.mark.parametrize("name", [name for name in saved_models.MODELS if name != UNIFORM])
def test_a_saved_model_transcribes_the_same(name, expected):
    texts, scores = zip(*saved_models.transcribe(name), strict=True)
    expected_texts, expected_scores = zip(*expected[name], strict=True)
    assert texts == expected_texts
    assert scores == pytest.approx(expected_scores, rel=1e-4)  # sums over some dozen frames


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.11.0"])  # whose best transcript has a label in each frame
def test_a_saved_model_without_preferences_scores_each_symbol_the_same(expected):
    assert not read_trained(UNIFORM)[-1].any()
    text, score = expected[UNIFORM][0]  # one label and one blank for each frame
    recognizer = gossamer.speech.load(f"saved/{UNIFORM}", beam=1, vad=False)
    (blanks,) = recognizer.transcribe("recordings/8.flac", nbest=1).alternatives
    assert text
    assert (blanks.text, blanks.score) == ("", pytest.approx(score / 2, rel=1e-4))


@pytest.mark.sampled(1, 3)
@pytest.mark.parametrize("name", QUANTIZED)
def test_packed_layers_give_their_outputs(name):
    model, inputs, _, outputs = read_trained(name)
    packed = gossamer.load_pretrained(f"saved/{name}-layers.safetensors", model)
    np.testing.assert_allclose(saved_models.first_output(packed(*inputs)), outputs, atol=ROUNDING)


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize("name", QUANTIZED)
def test_trained_variables_give_their_outputs(name):
    model, inputs, variables, outputs = read_trained(name)
    model = gossamer.quantize(model, name.partition("-")[2])
    found = saved_models.first_output(jax.jit(model.apply)(variables, *inputs))
    np.testing.assert_allclose(found, outputs, atol=ROUNDING)


@pytest.mark.slow
def test_the_image_loader_goes_on_from_its_state(expected):
    batches = saved_models.open_loaders()["vision"]
    batches.set_state(expected["vision"]["state"])
    assert saved_models.read_labels("vision", batches) == expected["vision"]["labels"]


@pytest.mark.slow
def test_the_speech_loader_goes_on_from_its_place_with_todays_batches(expected):
    resumed, uninterrupted = (saved_models.open_loaders()["speech"] for _ in range(2))
    resumed.set_state(expected["speech"]["state"])
    for _ in range(3):  # as many batches as the release had read
        next(uninterrupted)
    labels = saved_models.read_labels("speech", resumed)
    assert labels == saved_models.read_labels("speech", uninterrupted)
