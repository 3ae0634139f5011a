"""Trains a Conformer transducer as for LibriSpeech, saves it in 4 bits, and scores the file.

    python examples/train_rnnt.py --data librispeech.tsv

docs/rnnt.md explains the parts. The encoder follows Gulati et al., 2020, arXiv:2005.08100, but has
no positional encoding beside its convolutions, and normalizes by layers instead of by batches.
"""

import argparse
from functools import partial
from pathlib import Path

import flax.linen as nn
import jax
import jax.numpy as jnp
import optax

import gossamer
from gossamer import speech
from gossamer.core import training

FEATURES = speech.Features(sample_rate=16000, num_filters=80, deltas=False, stack=4)  # every 40 ms
SIZE, BLOCKS, DROPOUT, REPLICAS = 96, 2, 0.1, 2


class Block(nn.Module):
    """Attention and a convolution, between two half steps of feed-forward modules."""

    @nn.compact
    def __call__(self, x, is_valid, deterministic):
        """Transforms frames [batch, time, SIZE]; padded ones reach no others."""
        dropout = nn.Dropout(DROPOUT, deterministic=deterministic)
        x += dropout(nn.Dense(SIZE)(nn.silu(nn.Dense(2 * SIZE)(nn.LayerNorm()(x))))) / 2
        x += dropout(nn.MultiHeadAttention(4)(nn.LayerNorm()(x), mask=is_valid[:, None, None]))
        gated = nn.glu(nn.Dense(2 * SIZE)(nn.LayerNorm()(x))) * is_valid[..., None]
        # A sum of shifted frames: on a CPU, XLA's depthwise convolution has a slow gradient.
        taps = self.param("taps", nn.initializers.normal(1 / 3), (9, 1, 1, SIZE))
        padded = jnp.pad(gated, ((0, 0), (4, 4), (0, 0)))
        mixed = sum(padded[:, n : n + x.shape[1]] * taps[n] for n in range(9))
        x += dropout(nn.Dense(SIZE)(nn.silu(nn.LayerNorm()(mixed))))
        x += dropout(nn.Dense(SIZE)(nn.silu(nn.Dense(2 * SIZE)(nn.LayerNorm()(x))))) / 2
        return nn.LayerNorm()(x)


class Conformer(nn.Module):
    """A transducer: Conformer blocks, a predictor that sees the last two labels, and a joiner."""

    num_labels: int

    def setup(self):
        """Creates the layers."""
        self.project, self.blocks = nn.Dense(SIZE), [Block() for _ in range(BLOCKS)]
        self.embed, self.predictor = nn.Embed(self.num_labels, SIZE), nn.Dense(SIZE)
        self.output, self.ctc_output = nn.Dense(self.num_labels), nn.Dense(self.num_labels)

    def encode(self, features, paddings, deterministic=True):
        """Returns a vector for each frame, and the paddings."""
        x = self.project(features)
        for block in self.blocks:
            x = block(x, paddings == 0, deterministic)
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

    def __call__(self, batch, key):
        """Returns the transducer loss per label, with a CTC loss that teaches the encoder early."""
        inputs = FEATURES.extract(batch, partial(augment, key))
        encoded, paddings = self.encode(*inputs, deterministic=False)
        history = jnp.pad(batch["labels"], ((0, 0), (2, 0)))  # The blank is the start symbol.
        predicted, _ = self.predict_step(history[:, 1:], history[:, :-1])  # all steps at once
        targets = paddings, batch["labels"], batch["label_paddings"]
        losses = speech.joint_transducer_loss(self.join, encoded, predicted, *targets)
        losses += 0.3 * speech.ctc_loss(self.ctc_output(encoded), *targets)
        return losses.sum() / (1 - batch["label_paddings"]).sum()


def augment(key, x, paddings):
    """Drops and inserts frames (length perturbation), and then masks some (SpecAugment)."""
    length_key, mask_key = jax.random.split(key)
    x, paddings = speech.drop_and_insert(length_key, x, paddings, drop_run=2, insert_run=1)
    return speech.spec_augment(mask_key, x, paddings, num_time_masks=2), paddings


def train(folder, model, variables, corpus, peak_rate, steps):
    """Trains, or resumes from `folder`; returns the mean of the replicas and last checkpoints."""

    def loss(variables, batch, key):
        augment_key, dropout_key = jax.random.split(key)
        return model.apply(variables, batch, augment_key, rngs={"dropout": dropout_key}), {}

    schedule = optax.warmup_cosine_decay_schedule(0, peak_rate, steps // 10, steps)
    tx = optax.chain(optax.clip_by_global_norm(5.0), optax.adamw(schedule, weight_decay=0.1))
    tx = gossamer.dpsgd(tx, gossamer.topology.ring(REPLICAS))  # gossip
    # Each replica accumulates its gradient over two microbatches.
    step = gossamer.train_step(loss, tx, axis_name="learner", num_parts=2, varying_shapes=True)
    step = gossamer.parallelize(step, REPLICAS, engine="auto")  # on the devices that exist
    state = gossamer.init_state(variables, tx, jax.random.key(1), num_learners=REPLICAS)
    batches = speech.batches(corpus, batch_size=16, num_devices=REPLICAS, num_buckets=2)
    options = {"checkpoint_every": steps // 10 + 1, "log_every": 20, "keep": 3}
    training.fit(step, state, batches, run_folder=folder, num_steps=steps, **options)
    return training.average_checkpoints(folder, state, last=3).params


@partial(jax.jit, static_argnums=0)
def search(model, variables, batch):
    """Returns the labels that a greedy search finds with the weights in memory."""
    net = model.bind(variables)
    encoded, paddings = net.encode(*FEATURES.extract(batch))
    networks = {"predictor_step": net.predict_step, "joiner": net.join}
    start = net.initial_state(len(encoded))
    return speech.greedy_decode(encoded, paddings, **networks, initial_state=start).labels


def main(data, run, steps, pieces):
    """Trains in float and then in 4 bits, and scores the weights and their file."""
    print(f"Training {REPLICAS} replicas on {jax.devices()[0].device_kind}.", flush=True)
    corpus, key = speech.open_data(data, features=FEATURES, vocabulary=pieces), jax.random.key(0)
    model = Conformer(len(corpus.vocabulary))
    variables = jax.jit(model.init)(key, next(speech.batches(corpus, batch_size=1)), key)
    variables = train(run / "float", model, variables, corpus, 4e-3, steps)
    small = gossamer.quantize(model)  # 4-bit weights and 8-bit activations
    variables = train(run / "int4", small, variables, corpus, 5e-4, max(3, steps // 5))
    speech.save(path := run / "conformer.safetensors", small, variables, corpus)

    split = "dev" if corpus.dev else "test"
    utterances, heard = getattr(corpus, split), {}  # by index, since a batch may repeat rows
    for batch in speech.batches(corpus, split, batch_size=16, num_buckets=1, num_epochs=1):
        texts = map(corpus.vocabulary.decode, search(small, variables, batch).tolist())
        heard.update(zip(batch["index"], texts, strict=True))
    wer = speech.word_error_rate([utterances.texts[n] for n in heard], [*heard.values()])
    print(f"in memory: WER {wer.rate:.1%}")
    # The file holds the features and the labels, but no code, so it is loaded beside its class.
    wer = speech.load(path, module=model).evaluate(utterances, report=path.with_suffix(".html"))
    print(f"{path}: WER {wer.rate:.1%}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Trains a Conformer transducer.")
    parser.add_argument("--data", required=True, help="a manifest or folder of 16 kHz speech")
    parser.add_argument("--run", type=Path, default="runs/conformer", help="resumes if it can")
    parser.add_argument("--steps", type=int, default=1500, help="training steps in float")
    parser.add_argument("--pieces", type=int, default=500, help="BPE labels, with the blank")
    main(**vars(parser.parse_args()))
