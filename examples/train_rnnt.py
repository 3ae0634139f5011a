"""Trains your own 4-bit RNN-T on two gossiping devices, and decodes it with language model fusion.

    python examples/train_rnnt.py [STEPS]

The data are the short ones of the bundled telephone prompts. docs/rnnt.md explains each part.
"""

import sys
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossamer
from gossamer import speech

STEPS = int(sys.argv[1]) if len(sys.argv) > 1 else 1000
WORKERS, BATCH, MAX_SAMPLES, MAX_LABELS, NBEST, SIZE = 2, 16, 3 * 8000, 48, 4, 64
mesh = gossamer.make_mesh((WORKERS,), ("data",))  # simulates devices if there are too few
corpus = speech.telephone_prompts()
SYMBOLS = len(corpus.vocabulary)  # characters, and 0 as both the blank and the padding


class Transducer(nn.Module):
    """A bidirectional LSTM encoder, an LSTM predictor, and a joiner with dropout."""

    def setup(self):
        """Creates the layers."""
        self.subsample, self.norm = nn.Conv(2 * SIZE, 12, strides=4), nn.LayerNorm()
        forward, backward = (nn.RNN(nn.OptimizedLSTMCell(SIZE)) for _ in range(2))
        self.encoder: Any = nn.Bidirectional(forward, backward)
        self.embed, self.predictor = nn.Embed(SYMBOLS, 16), nn.RNN(nn.OptimizedLSTMCell(SIZE))
        self.project, self.dropout, self.output = nn.Dense(SIZE), nn.Dropout(0.2), nn.Dense(SYMBOLS)

    def encode(self, features, paddings):
        """Returns a vector every 40 ms, their paddings, and a zero LSTM state."""
        frames, paddings = self.norm(nn.relu(self.subsample(features))), paddings[:, ::4]
        state = (jnp.zeros_like(frames[:, 0, :SIZE]),) * 2  # per device, unlike flax's default
        lengths = jnp.sum(paddings == 0, axis=1)
        frames += self.encoder(frames, seq_lengths=lengths, initial_carry=(state, state))
        return self.project(frames), paddings, state

    def predict(self, tokens, state):
        """Advances the predictor by one token."""
        state, predicted = self.predictor.cell(state, self.embed(tokens))
        return predicted, state

    def join(self, frames, predicted):
        """Returns the logits of the next symbol."""
        predicted = self.dropout(predicted, deterministic=not self.has_rng("dropout"))
        return self.output(nn.relu(frames + predicted))

    def __call__(self, features, paddings, inputs, labels):
        """Returns each utterance's loss; the predictor reads `inputs`, a noisy copy of `labels`."""
        frames, paddings, state = self.encode(features, paddings)
        inputs = jnp.pad(inputs, ((0, 0), (1, 0)))  # the blank is the start symbol
        predicted: Any = self.predictor(self.embed(inputs), initial_carry=state)
        targets = labels, labels == 0
        return speech.joint_transducer_loss(self.join, frames, predicted, paddings, *targets)


class Trigram:
    """A character language model; fusion accepts any object with these two methods."""

    def __init__(self, texts):
        """Counts the trigrams of the texts, with additive smoothing."""
        self.counts = np.full((SYMBOLS,) * 3, 0.1)
        for text in texts:
            tokens = np.pad(corpus.vocabulary.encode(text), (2, 0))
            np.add.at(self.counts, (tokens[:-2], tokens[1:-1], tokens[2:]), 1)

    def initial_state(self, batch):
        """The state is the token before the last."""
        return jnp.zeros(batch, jnp.int32)

    def step(self, tokens, state):
        """Returns the logits of the next token, and the new state."""
        return jnp.log(self.counts)[state, tokens], tokens


def load(utterances):
    """Returns the texts of the short utterances, and their features, paddings and labels."""
    short = [x for x in utterances if len(x.waveform) <= MAX_SAMPLES and len(x.text) <= MAX_LABELS]
    audio = np.stack([np.pad(x.waveform, (0, MAX_SAMPLES - len(x.waveform))) for x in short])
    is_padding = np.stack([np.arange(MAX_SAMPLES) >= len(x.waveform) for x in short])
    features, paddings = jax.jit(speech.log_mel)(audio, waveform_paddings=is_padding)
    features = jax.jit(speech.normalize)(features, paddings)
    labels = [
        np.pad(corpus.vocabulary.encode(x.text), (0, MAX_LABELS - len(x.text))) for x in short
    ]
    return [x.text for x in short], jax.device_get((features, paddings, np.stack(labels)))


def loss(params, key, features, paddings, labels, nbest):
    """The mean loss with length perturbation, n-best smoothing, scheduled sampling, SwitchOut."""
    keys = jax.random.split(key, 5)
    features, paddings = speech.drop_and_insert(
        keys[0], features, paddings, drop_run=2, insert_run=1
    )
    labels, _ = speech.nbest_smooth(
        keys[1], labels, labels == 0, nbest, nbest == 0, probability=0.1
    )
    lm = {"language_model_step": source.step, "initial_state": source.initial_state(len(labels))}
    inputs = speech.top_k_sampling(keys[2], labels, labels == 0, **lm)
    inputs = speech.bernoulli_switchout(
        keys[3], inputs, labels == 0, vocabulary_size=SYMBOLS, temperature=1.0
    )
    return model.apply(params, features, paddings, inputs, labels, rngs={"dropout": keys[4]}).mean()


@jax.jit
@jax.shard_map(mesh=mesh, in_specs=jax.P("data"), out_specs=jax.P("data"))
def train_step(replicas, keys, batch):
    """Updates each device's own weights with its own key and its shard of the batch."""
    (params, opt_state), key = jax.tree.map(lambda x: x[0], (replicas, keys))
    value, gradients = jax.value_and_grad(loss)(params, key, *batch)
    updates, opt_state = tx.update(gradients, opt_state, params)
    return gossamer.replicate((optax.apply_updates(params, updates), opt_state), 1), value[None]


@jax.jit
def search(params, features, paddings, weight):
    """Returns n-best labels [batch, NBEST, MAX_LABELS]; a `weight` of 0 turns fusion off."""
    bound = model.bind(params)
    frames, paddings, state = bound.encode(features, paddings)
    fusion = speech.density_ratio(
        external, source, external_weight=weight, source_weight=weight / 2, length_reward=weight
    )
    networks = {"predictor_step": bound.predict, "joiner": bound.join, "initial_state": state}
    options = {"beam": 8, "nbest": NBEST, "max_labels": MAX_LABELS, "fusion": fusion}
    return speech.beam_search(frames, paddings, **networks, **options).labels


train_texts, (features, paddings, labels) = load(corpus.train)
source, external = Trigram(train_texts), Trigram(corpus.train.texts)  # the long prompts add text
model: Any = gossamer.quantize(Transducer(), activation_bits=8, release="0.7.0")
params = jax.jit(model.init)(jax.random.key(0), features[:1], paddings[:1], labels[:1], labels[:1])
adamw = optax.adamw(
    optax.warmup_cosine_decay_schedule(0, 1e-2, STEPS // 10, STEPS), weight_decay=0.1
)
ring = gossamer.topology.ring(WORKERS)
tx = gossamer.dpsgd(optax.chain(optax.clip_by_global_norm(5.0), adamw), ring, axis_name="data")
replicas = gossamer.replicate((params, tx.init(params)), WORKERS)
replicas = jax.device_put(replicas, jax.NamedSharding(mesh, jax.P("data")))

nbest = np.zeros((len(labels), NBEST, MAX_LABELS), np.int32)  # empty lists: no smoothing yet
for step in range(1, STEPS + 1):
    rows = np.random.default_rng(step).choice(len(labels), BATCH, replace=False)
    batch = features[rows], paddings[rows], labels[rows], nbest[rows]
    keys = jax.random.split(jax.random.key(step), WORKERS)
    replicas, losses = train_step(replicas, keys, batch)
    if step % 100 == 0:
        print(f"step {step}: loss {losses.mean():.1f}", flush=True)
    if step == STEPS // 2:  # the half-trained model writes the n-best lists
        params = jax.device_get(gossamer.average(replicas[0]))
        nbest = np.asarray(search(params, features, paddings, 0.0))

params = jax.device_get(gossamer.average(replicas[0]))
references, (features, paddings, _) = load(corpus.dev)
for name, weight in ("beam search", 0.0), ("density ratio", 0.6):
    best = np.asarray(search(params, features, paddings, weight))[:, 0]
    hypotheses = [corpus.vocabulary.decode(tokens) for tokens in best]
    wer = speech.word_error_rate(references, hypotheses)
    print(f"{name}: WER {wer.rate:.0%} (95% interval {wer.low:.0%} to {wer.high:.0%})")
