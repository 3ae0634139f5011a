"""The encoder of Whisper; with its released weights only where they can be downloaded."""

import jax
import jax.numpy as jnp
import numpy as np
import onnxruntime
import pytest

from gossamer.core.jax_tools import trees
from gossamer.core.models import hub
from gossamer.speech import audio
from gossamer.speech.config.hybrid import AcousticModelConfig
from gossamer.speech.corpora import corpus
from gossamer.speech.features import whisper_mel
from gossamer.speech.hub import whisper_constants
from gossamer.speech.networks import whisper
from gossamer.speech.networks.whisper import WhisperModel

CONFIG = AcousticModelConfig(encoder="whisper-tiny", dropout=0.0)


@pytest.fixture
def small(monkeypatch):
    """One layer of two heads in the place of the smallest encoder."""
    monkeypatch.setitem(whisper_constants.SIZES, "whisper-tiny", (1, 128))
    model = WhisperModel(CONFIG, num_pdfs=3)
    return model, trees.initialize(model, jax.random.key(0), *arguments(4))


def arguments(frames):
    return jax.ShapeDtypeStruct((1, frames, 160), "float32"), jax.ShapeDtypeStruct(
        (1, frames), "float32"
    )


@pytest.mark.release
def test_padding_changes_nothing(small):
    model, variables = small
    x = jax.random.normal(jax.random.key(1), (2, 9, 160))
    paddings = jnp.array([[0.0] * 9, [0.0] * 5 + [1.0] * 4])
    apply = jax.jit(model.apply)
    together = apply(variables, x * (1 - paddings)[:, :, None], paddings)
    alone = apply(variables, x[1:, :5], jnp.zeros((1, 5)))
    assert together.shape == (2, 9, 3)
    np.testing.assert_allclose(together[1, :5], alone[0], atol=1e-5)


@pytest.mark.slow
def test_every_tensor_has_its_place(small):
    _, variables = small
    generator = np.random.default_rng(0)
    shapes = {"conv1": (128, 80, 3), "conv2": (128, 128, 3), "layer_norm": (128,)}
    sizes = {"fc1": (512, 128), "fc2": (128, 512)}
    shapes |= {f"layers.0.{name}": sizes.get(name, (128, 128)) for name in whisper.DENSE.values()}
    shapes |= {f"layers.0.{name}": (128,) for name in whisper.NORMS.values()}
    tensors = {}
    for name, shape in shapes.items():
        tensors[f"model.encoder.{name}.weight"] = generator.normal(size=shape)
        if not name.endswith("k_proj"):  # keys have no bias
            tensors[f"model.encoder.{name}.bias"] = generator.normal(size=shape[0])
    found = whisper.convert(tensors)
    expected = dict(variables["params"])
    del expected["states"]
    assert jax.tree.map(jnp.shape, found) == jax.tree.map(jnp.shape, expected)


@pytest.mark.release
def test_released_weights_compute_what_they_do_in_onnx_runtime(needs_hub):
    with needs_hub():
        weights = whisper.load_weights("whisper-tiny")
        path = hub.download("Xenova/whisper-tiny", "onnx/encoder_model.onnx")
    sound = audio.read(corpus.prompt_rows()[0].path, 8000)
    sound = np.pad(sound, (0, 8000 * 30 + 120 - len(sound)))  # what the release reads at a time
    frames = whisper_mel.normalize(*whisper_mel.log_mel(sound, np.zeros_like(sound), 8000))
    theirs = onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"])
    (expected,) = theirs.run(["last_hidden_state"], {"input_features": frames.T[None]})
    size = expected.shape[2]
    states = {"kernel": jnp.eye(size), "bias": jnp.zeros(size)}  # shows the hidden states
    model = WhisperModel(CONFIG, num_pdfs=size)
    found = jax.jit(model.apply)(
        {"params": weights | {"states": states}}, frames.reshape(1, 1500, 160), jnp.zeros((1, 1500))
    )
    assert np.mean(np.abs(found - expected)) < 0.005 * np.std(expected)
