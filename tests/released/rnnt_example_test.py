"""The model that `examples/train_rnnt.py` of release 0.10.0 saved opens beside its own code."""

from pathlib import Path
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer import speech

from . import rnnt_example

CELLS = 48


class Transducer(nn.Module):
    """The layers of that example."""

    num_labels: int

    def setup(self):
        self.first = nn.Sequential([nn.Dense(2 * CELLS), nn.LayerNorm()])
        forward, backward = (nn.RNN(nn.OptimizedLSTMCell(CELLS)) for _ in range(2))
        self.lstm: Any = nn.Bidirectional(forward, backward)
        self.project = nn.Dense(64)
        self.embed = nn.Embed(self.num_labels, 64)
        self.output, self.ctc_output = nn.Dense(self.num_labels), nn.Dense(self.num_labels)

    def encode(self, features, paddings):
        frames = self.first(features)
        state = (jnp.zeros_like(frames[:, 0, :CELLS]),) * 2
        lengths = jnp.sum(~paddings, axis=1)
        frames += self.lstm(frames, seq_lengths=lengths, initial_carry=(state, state))
        return self.project(frames), self.ctc_output(frames)

    def predict(self, words, state):
        return self.embed(words), state

    def join(self, frames, predicted):
        return self.output(nn.relu(frames + predicted))


def search(model, params, features, paddings):
    bound = model.bind(params)
    frames, _ = bound.encode(features, paddings)
    networks = {"predictor_step": bound.predict, "joiner": bound.join, "initial_state": ()}
    limits = {"limit_to_frames": True, "max_symbols_per_frame": 4}
    return speech.beam_search(frames, paddings, **networks, **limits, beam=4).labels[:, 0]


@pytest.mark.slow
def test_the_saved_model_gives_its_stored_outputs(unpack):
    unpack("rnnt-0.10.0", odd=False)
    words = ["", *Path("rnnt/rnnt_words.txt").read_text(encoding="utf-8").split()]
    model = gossamer.quantize(Transducer(len(words)))
    params = gossamer.load_pretrained("rnnt/rnnt.safetensors", model).params

    found = rnnt_example.measure({"search": jax.jit(search, static_argnums=0)}, model, params)

    assert words == rnnt_example.WORDS
    with np.load("rnnt/outputs.npz") as stored:
        # Another processor may round an 8-bit activation to the neighboring value.
        np.testing.assert_allclose(found["frames"], stored["frames"], atol=0.02)
        for labels, expected in zip(found["labels"], stored["labels"], strict=True):
            assert labels[labels > 0].tolist() == expected[expected > 0].tolist()
