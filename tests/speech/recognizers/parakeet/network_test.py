"""The outputs of transformers, at random weights (tools/parakeet_outputs.py)."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.speech.decoding import greedy_decode
from gossamer.speech.recognizers.parakeet import mel
from gossamer.speech.recognizers.parakeet import network as parakeet
from gossamer.speech.recognizers.parakeet.checkpoint import open_checkpoint

from . import miniatures


def run(checkpoint, params, waveforms, lengths, tokens):
    """From samples to the encoder's output, some logits, and the greedy search's result."""
    features = mel.extract(waveforms, lengths, checkpoint.num_filters)
    encoded, valid = parakeet.encode(params, *features, scales_input=checkpoint.scales_input)
    predicted, _ = parakeet.predict(params, tokens, parakeet.initial_state(params, 1))

    def step(tokens, state):
        predicted, state = parakeet.predict(params, tokens[:, None], state)
        return predicted[:, 0], state

    hypotheses = greedy_decode(
        encoded,
        ~valid,
        predictor_step=step,
        joiner=functools.partial(parakeet.join, params),
        initial_state=parakeet.initial_state(params, len(encoded)),
        blank_id=checkpoint.tokens.blank,
        max_symbols_per_frame=checkpoint.max_symbols,
        durations=checkpoint.durations,
    )
    return encoded, valid, parakeet.join(params, encoded[0, :3, None], predicted), hypotheses


def padded_batch():
    """The reference's recording before noise that is padding, and a longer one."""
    waveform = miniatures.waveform()
    batch = np.random.default_rng(0).normal(size=(2, len(waveform) + 9000)).astype(np.float32)
    batch[0, : len(waveform)] = waveform
    return batch, np.array([len(waveform), batch.shape[1]])


@pytest.mark.release
@pytest.mark.parametrize("xp", [np, jnp])
def test_features(by_transformers, xp):
    features, lengths = mel.extract(*map(xp.asarray, padded_batch()), miniatures.FILTERS)
    np.testing.assert_allclose(features[0, : lengths[0]], by_transformers["features"], atol=1e-3)
    assert not features[0, lengths[0] :].any()


@pytest.mark.release
@pytest.mark.parametrize("kind", ["tdt", "rnnt"])
def test_a_padded_batch_gives_what_transformers_gives_alone(parakeets, by_transformers, kind):
    checkpoint = open_checkpoint(parakeets[kind])
    inputs = checkpoint.load_params(), *padded_batch(), by_transformers[f"{kind}/tokens"]
    encoded, valid, logits, found = jax.jit(functools.partial(run, checkpoint))(*inputs)
    np.testing.assert_allclose(encoded[0][valid[0]], by_transformers[f"{kind}/encoded"], atol=1e-3)
    np.testing.assert_allclose(logits, by_transformers[f"{kind}/logits"], atol=1e-3)
    is_label = found.label_paddings[0] == 0
    assert found.labels[0][is_label].tolist() == by_transformers[f"{kind}/greedy"].tolist()
    assert found.frames[0][is_label].tolist() == by_transformers[f"{kind}/frames"].tolist()


@pytest.mark.slow
def test_it_lowers_for_accelerators(parakeets):
    checkpoint = open_checkpoint(parakeets["tdt"])
    inputs = checkpoint.load_params(), *padded_batch(), np.zeros((1, 2), np.int32)
    traced = jax.jit(functools.partial(run, checkpoint)).trace(*inputs)
    text = traced.lower(lowering_platforms=("cuda", "tpu")).as_text()
    assert "stablehlo.convolution" in text
    assert "gossamer_" not in text
