"""Speech files that release 0.12.0 added, for `edited_models_test.py`.

edited/policy.safetensors   a transducer under an edited policy, with the key `quantizers`
edited/float.safetensors    a user's own transducer, with the key `recognizer`
edited/int4.safetensors     the same under `quantize`
runs/hybrid-stopped         an interrupted hybrid, with that release's order of batches

Write the archive as `write_archive.py` says, by running this module.
"""

import json
import os
from pathlib import Path

import flax.linen as nn
import jax
import jax.numpy as jnp

import gossamer
from gossamer import speech

from . import saved_models, write_archive

MODELS = "policy", "float", "int4"
_SIZE = 8


class Own(nn.Module):
    """A transducer whose predictor sees only the last label."""

    num_labels: int = 11  # the letters of recordings.tsv

    def setup(self):
        self.layer, self.embed = nn.Dense(_SIZE), nn.Embed(self.num_labels, _SIZE)
        self.output = nn.Dense(self.num_labels)

    def encode(self, features, paddings):
        return self.layer(features[:, ::3]), paddings[:, ::3]

    def initial_state(self, batch):
        return ()

    def predict_step(self, tokens, state):
        return self.embed(tokens), state

    def join(self, encoded, predicted):
        # With a preference for the blank, random weights emit some labels, but not many.
        return self.output(jnp.tanh(encoded + 4 * predicted)).at[..., 0].add(1.5)

    def __call__(self, features, paddings, labels):
        return self.join(self.encode(features, paddings)[0][:, :1], self.embed(labels))


def transcribe(name):
    """Returns the two best transcripts of a recording, with their scores."""
    module = {} if name == "policy" else {"module": Own()}
    recognizer = speech.load(f"edited/{name}.safetensors", beam=2, vad=False, **module)
    best = recognizer.transcribe("recordings/8.flac", nbest=2)
    return [[transcript.text, transcript.score] for transcript in best.alternatives]


def write():
    """Writes the archive."""
    write_archive._write_inputs()
    Path("edited").mkdir()
    corpus, key = speech.open_data("recordings.tsv"), jax.random.key(0)

    model, inputs = saved_models.create("transducer", len(corpus.vocabulary))
    edited = gossamer.quantize(model, "int4_bac", weight_bits=3, keep="encoder_1/.*")
    variables = jax.jit(edited.from_float)(jax.jit(model.init)(key, *inputs), *inputs)
    speech.save("edited/policy.safetensors", edited, variables, corpus)

    # Activations stay in float, so that all processors agree.
    for name, own in ("float", Own()), ("int4", gossamer.quantize(Own(), activation_bits=32)):
        speech.save(f"edited/{name}.safetensors", own, jax.jit(own.init)(key, *inputs), corpus)

    write_archive._interrupt("hybrid", "compiling")
    expected = {name: transcribe(name) for name in MODELS}
    Path("expected.json").write_text(json.dumps(expected), encoding="utf-8")
    paths = ["recordings", "recordings.tsv", "edited", "runs", "expected.json"]
    write_archive._pack(f"edited-models-{write_archive.RELEASE}", paths)


if __name__ == "__main__":
    os.environ["GOSSAMER_CACHE"] = "cache"
    write()
