"""Trains a Conformer transducer of its own in Flax NNX, saves it, and scores the saved file.

    python examples/train_rnnt.py --data recordings.tsv
    python examples/train_rnnt.py --data recordings.tsv --bits 4 --language-model lm.safetensors

Any module with `encode`, `initial_state`, `predict_step` and `join` becomes a recognizer in the
same way; see docs/rnnt.md. The encoder follows Gulati et al., 2020, arXiv:2005.08100, but has no
positional encoding beside its convolutions, and normalizes by layers instead of by batches.
"""

import argparse
from pathlib import Path

import jax
import jax.numpy as jnp
import optax
from flax import nnx

import gossamer
from gossamer import speech

FEATURES = 240  # of a frame of `speech.features.extract`, which lasts 20 ms
SIZE, BLOCKS, DROPOUT = 96, 2, 0.1


def feed_forward(rngs):
    """Returns the feed-forward module of a block."""
    expand, contract = nnx.Linear(SIZE, 2 * SIZE, rngs=rngs), nnx.Linear(2 * SIZE, SIZE, rngs=rngs)
    return nnx.Sequential(nnx.LayerNorm(SIZE, rngs=rngs), expand, nnx.silu, contract)


class Block(nnx.Module):
    """Attention and a convolution, between two half steps of feed-forward modules."""

    def __init__(self, rngs):
        self.before, self.after = feed_forward(rngs), feed_forward(rngs)
        self.norms = nnx.List(nnx.LayerNorm(SIZE, rngs=rngs) for _ in range(4))
        self.attention = nnx.MultiHeadAttention(4, SIZE, decode=False, rngs=rngs)
        self.gate = nnx.Linear(SIZE, 2 * SIZE, rngs=rngs)
        self.depthwise = nnx.Param(jax.random.normal(rngs.params(), (9, 1, 1, SIZE)) / 3)
        self.pointwise = nnx.Linear(SIZE, SIZE, rngs=rngs)
        self.dropout = nnx.Dropout(DROPOUT, rngs=rngs)

    def __call__(self, x, is_valid):
        """Transforms frames [batch, time, SIZE]; padded ones reach no others."""
        x += self.dropout(self.before(x)) / 2
        x += self.dropout(self.attention(self.norms[0](x), mask=is_valid[:, None, None]))
        gated = nnx.glu(self.gate(self.norms[1](x))) * is_valid[..., None]
        # A sum of shifted frames: on a CPU, XLA's depthwise convolution has a slow gradient.
        padded = jnp.pad(gated, ((0, 0), (4, 4), (0, 0)))
        mixed = sum(padded[:, n : n + x.shape[1]] * self.depthwise[n] for n in range(9))
        x += self.dropout(self.pointwise(nnx.silu(self.norms[2](mixed))))
        return self.norms[3](x + self.dropout(self.after(x)) / 2)


class ConformerTransducer(nnx.Module):
    """A Conformer encoder, a predictor that sees the last two labels, and a joiner."""

    def __init__(self, num_labels, rngs):
        self.subsample = nnx.Linear(2 * FEATURES, SIZE, rngs=rngs)
        self.blocks = nnx.List(Block(rngs) for _ in range(BLOCKS))
        self.embed = nnx.Embed(num_labels, SIZE, rngs=rngs)
        self.predictor = nnx.Linear(2 * SIZE, SIZE, rngs=rngs)
        self.output = nnx.Linear(SIZE, num_labels, rngs=rngs)
        self.ctc_output = nnx.Linear(SIZE, num_labels, rngs=rngs)

    def encode(self, features, paddings):
        """Returns a vector for every two frames, and the paddings of these."""
        features = jnp.pad(features, ((0, 0), (0, features.shape[1] % 2), (0, 0)))
        x = self.subsample(features.reshape(len(features), -1, 2 * FEATURES))
        paddings = paddings[:, ::2]
        for block in self.blocks:
            x = block(x, paddings == 0)
        return x, paddings

    def initial_state(self, batch):
        """Returns the predictor's state, which is the previous label, before the start symbol."""
        return jnp.zeros(batch, jnp.int32)

    def predict_step(self, tokens, previous):
        """Returns the predictor's vector after one more label, and its next state."""
        both = jnp.concatenate([self.embed(previous), self.embed(tokens)], axis=-1)
        return self.predictor(both), tokens

    def join(self, encoded, predicted):
        """Returns the logits of the blank and the labels."""
        return self.output(jnp.tanh(encoded + predicted))


def loss(model, key, batch):
    """Returns the transducer loss per label, with a CTC loss that teaches the encoder early."""
    x, paddings = speech.log_mel(batch["waveform"], waveform_paddings=batch["waveform_paddings"])
    x = speech.normalize(x, paddings)
    x = speech.spec_augment(key, x, paddings, num_time_masks=2, max_frequency_width=6)
    encoded, paddings = model.encode(*speech.assemble(x, paddings))
    history = jnp.pad(batch["labels"], ((0, 0), (2, 0)))  # The blank is the start symbol.
    predicted, _ = model.predict_step(history[:, 1:], history[:, :-1])  # all steps at once
    targets = paddings, batch["labels"], batch["label_paddings"]
    losses = speech.joint_transducer_loss(model.join, encoded, predicted, *targets)
    losses += 0.3 * speech.ctc_loss(model.ctc_output(encoded), *targets)
    return losses.sum() / (1 - batch["label_paddings"]).sum()


@nnx.jit
def train_step(model, optimizer, key, batch):
    """Updates the model in place, and returns the loss."""
    value, gradients = nnx.value_and_grad(loss)(model, key, batch)
    optimizer.update(model, gradients)
    return value


def main(data, output, steps, bits, language_model):
    """Trains and saves a model, and scores the file on the validation set."""
    print("Training on", jax.devices()[0].device_kind)
    corpus = speech.open_data(data, features=speech.Features())
    output.parent.mkdir(parents=True, exist_ok=True)
    model = ConformerTransducer(len(corpus.vocabulary), nnx.Rngs(0))
    if bits == 4:
        model = gossamer.quantize(model)  # 4-bit weights and 8-bit activations
    schedule = optax.warmup_cosine_decay_schedule(0, 4e-3, steps // 10, steps)
    tx = optax.chain(optax.clip_by_global_norm(5.0), optax.adamw(schedule, weight_decay=0.1))
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
    batches = speech.batches(corpus, batch_size=16, num_buckets=2, speed=(0.9, 1.1))
    for step in range(1, steps + 1):
        value = train_step(model, optimizer, jax.random.key(step), next(batches))
        if step % 100 == 0:
            print(f"step {step}: loss {value:.2f}", flush=True)
    speech.save(output, model, None, corpus)  # An NNX module holds its variables itself.

    # The file holds no code, so any program loads it beside a fresh module of the same sizes.
    fresh = ConformerTransducer(len(corpus.vocabulary), nnx.Rngs(0))
    recognizer = speech.load(output, module=fresh, beam=4, language_model=language_model)
    report = output.with_suffix(".html")
    wer = recognizer.evaluate(corpus.dev or corpus.test, report=report)
    print(f"{output}: WER {wer.rate:.1%} ({wer.low:.1%} to {wer.high:.1%}); see {report}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Trains a Conformer transducer.")
    parser.add_argument("--data", default="prompts", help="a manifest; default: bundled prompts")
    parser.add_argument("--output", type=Path, default="runs/conformer.safetensors")
    parser.add_argument("--steps", type=int, default=1500)
    parser.add_argument("--bits", type=int, choices=(4, 32), default=32, help="of the weights")
    parser.add_argument("--language-model", type=Path, help="a file of `speech.save`, to fuse")
    main(**vars(parser.parse_args()))
