"""Trains a 4-bit RNN-T on two gossiping devices, saves it, and transcribes new speakers with it.

    pip install '.[speech]'
    python examples/train_rnnt.py
    python examples/train_rnnt.py --manifest recordings.tsv --language uk
    python examples/train_rnnt.py --transcribe new.wav

The model recognizes whole words, so it suits a small vocabulary: digits, spelled names, commands.
Its features come from gossamer's frozen English encoder, which is that of Whisper base, trained
further on the training speakers of LibriSpeech, AN4 and speechocean762 in docs/experiments/
inputs.md. Do not score it on those. Without a manifest, the speakers are generated from one voice
that the encoder never heard. docs/rnnt.md explains each part, and adds regularizers and fusion.
"""

import argparse
import functools
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossamer
from gossamer import speech
from gossamer.core.files import whole_file
from gossamer.papers.recognizers import recordings
from gossamer.speech.corpora import corpus
from gossamer.speech.corpora.corpus import Utterance
from gossamer.speech.languages import find_code
from gossamer.speech.runtime import trunk

WORKERS, BATCH, CELLS = 2, 16, 48
POOLED = 4  # frames of the frozen encoder, of 20 ms each, in one frame of the transducer
CTC_WEIGHT = 0.3  # of an auxiliary loss that teaches the encoder an alignment early
MAX_LENGTH_QUANTILE = 0.8  # Longer training recordings are left out, as all are padded to one size.
SAMPLE_RATE = 8000  # Hz, of the frozen encoder
MIN_SECONDS, MAX_SECONDS = 0.1, 60  # of a file to transcribe, as for a manifest's recordings
MODEL_FILE, WORDS_FILE = "rnnt.safetensors", "rnnt_words.txt"  # in the run folder


class Batch(NamedTuple):
    """Padded recordings."""

    features: Any  # [recordings, frames, 512]
    paddings: Any  # [recordings, frames], true where padded
    labels: Any  # [recordings, words]; 0 is both the blank and the padding


class Transducer(nn.Module):
    """A bidirectional LSTM encoder, a predictor that sees the last word, and a joiner.

    For the papers' larger architecture, with an LSTM predictor, see `gossamer.speech.Transducer`.
    """

    num_labels: int

    def setup(self):
        """Creates the layers."""
        self.first = nn.Sequential([nn.Dense(2 * CELLS), nn.LayerNorm()])
        forward, backward = (nn.RNN(nn.OptimizedLSTMCell(CELLS)) for _ in range(2))
        self.lstm: Any = nn.Bidirectional(forward, backward)
        self.project = nn.Dense(64)
        self.embed = nn.Embed(self.num_labels, 64, embedding_init=nn.initializers.normal(0.5))
        self.output, self.ctc_output = nn.Dense(self.num_labels), nn.Dense(self.num_labels)

    def encode(self, features, paddings):
        """Returns the vectors for the joiner, and the logits for the CTC loss."""
        frames = self.first(features)
        state = (jnp.zeros_like(frames[:, 0, :CELLS]),) * 2  # per device, unlike flax's default
        lengths = jnp.sum(~paddings, axis=1)
        frames += self.lstm(frames, seq_lengths=lengths, initial_carry=(state, state))
        return self.project(frames), self.ctc_output(frames)

    def predict(self, words, state):
        """Advances the predictor, which has no state, by one word."""
        return self.embed(words), state

    def join(self, frames, predicted):
        """Returns the logits of the next word."""
        return self.output(nn.relu(frames + predicted))

    def __call__(self, features, paddings, labels):
        """Returns the mean loss."""
        frames, ctc_logits = self.encode(features, paddings)
        predicted = self.embed(jnp.pad(labels, ((0, 0), (1, 0))))  # The blank is the start symbol.
        targets = labels, labels == 0
        losses = speech.joint_transducer_loss(self.join, frames, predicted, paddings, *targets)
        ctc_losses = speech.ctc_loss(ctc_logits, paddings, *targets)
        return jnp.mean(losses + CTC_WEIGHT * ctc_losses)


def create_model(words: list[str]) -> Any:
    """Returns the transducer with 4-bit weights and 8-bit activations."""
    return gossamer.quantize(Transducer(len(words)))


def load_speakers(
    manifest: Path | None, language: str | None = None
) -> tuple[list[Utterance], list[Utterance]]:
    """Returns the recordings to train on, and those to score."""
    if manifest is None:
        utterances = list(recordings.generate(num_speakers=48, decibels=(10, 25)).utterances)
        return utterances[: -len(utterances) // 4], utterances[-len(utterances) // 4 :]
    data = corpus.manifest(manifest, split_by="speakers", language=language)
    train, held_out = list(data.train), [*data.dev, *data.test]
    if not train or not held_out:
        raise ValueError(
            f"{manifest} needs recordings both to train on and to score. Add more speakers, or a "
            "column `split` with the values train and test."
        )
    return train, held_out


def encode(waveforms: Sequence[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """Returns features and paddings from the frozen encoder, which caches its results on disk."""
    encoder = trunk.find("english")
    encoded = [encoder.recall(waveform) for waveform in waveforms]
    num_frames = -(-max(map(len, encoded)) // POOLED)
    features = np.zeros((len(encoded), num_frames * POOLED, encoder.size), np.float16)
    for row, frames in enumerate(encoded):
        features[row, : len(frames)] = frames
    pooled = features.reshape(len(encoded), num_frames, POOLED, -1).mean(2, np.float32)
    paddings = np.stack([POOLED * np.arange(num_frames) >= len(x) for x in encoded])
    return pooled, paddings


def prepare(utterances: Sequence[Utterance], words: list[str]) -> Batch:
    """Returns recordings as training data; a word's label is its index in `words`."""
    numbers = {word: number for number, word in enumerate(words)}
    labels = np.zeros((len(utterances), max(len(x.text.split()) for x in utterances)), np.int32)
    for row, utterance in enumerate(utterances):
        known = [numbers[word] for word in utterance.text.split() if word in numbers]
        labels[row, : len(known)] = known
    return Batch(*encode([x.waveform for x in utterances]), labels)


def train(model: Any, data: Batch, steps: int) -> Any:
    """Trains one replica on each device, and returns their mean."""
    mesh = gossamer.make_mesh((WORKERS,), ("data",))
    schedule = optax.warmup_cosine_decay_schedule(0, 1e-2, steps // 10, steps)
    adamw = optax.adamw(schedule, b2=0.98, weight_decay=0.1)
    local = optax.chain(optax.clip_by_global_norm(5.0), adamw)
    tx = gossamer.dpsgd(local, gossamer.topology.ring(WORKERS), axis_name="data")

    @jax.jit
    @jax.shard_map(mesh=mesh, in_specs=jax.P("data"), out_specs=jax.P("data"))
    def train_step(replicas, batch):
        params, state = jax.tree.map(lambda x: x[0], replicas)
        loss, gradients = jax.value_and_grad(model.apply)(params, *batch)
        updates, state = tx.update(gradients, state, params)
        return gossamer.replicate((optax.apply_updates(params, updates), state), 1), loss[None]

    params = jax.jit(model.init)(jax.random.key(0), *(x[:1] for x in data))
    replicas = gossamer.replicate((params, tx.init(params)), WORKERS)
    replicas = jax.device_put(replicas, jax.NamedSharding(mesh, jax.P("data")))
    order = np.random.default_rng(0).integers(len(data.labels), size=(steps, BATCH))
    for step, rows in enumerate(order, start=1):
        replicas, losses = train_step(replicas, Batch(*(x[rows] for x in data)))
        if step % 100 == 0:
            print(f"step {step}: loss {losses.mean():.2f}", flush=True)
    return jax.device_get(gossamer.average(replicas[0]))


@functools.partial(jax.jit, static_argnums=0)
def search(model: Any, params: Any, features: jax.Array, paddings: jax.Array) -> jax.Array:
    """Returns the labels of the best hypothesis of each recording."""
    bound = model.bind(params)
    frames, _ = bound.encode(features, paddings)
    networks = {"predictor_step": bound.predict, "joiner": bound.join, "initial_state": ()}
    # A word lasts longer than a frame, which bounds the length of a hypothesis.
    limits = {"limit_to_frames": True, "max_symbols_per_frame": 4}
    found = speech.beam_search(frames, paddings, **networks, **limits, beam=4)
    return found.labels[:, 0]


def save(run: Path, words: list[str], params: Any) -> None:
    """Writes the packed 4-bit weights, and the words, one per line, without the blank."""
    gossamer.pack_model(create_model(words), params).save(run / MODEL_FILE)
    whole_file.write_text(run / WORDS_FILE, "".join(f"{word}\n" for word in words[1:]))


def transcribe(run: Path, waveforms: Sequence[np.ndarray]) -> list[str]:
    """Loads the model that `save` wrote, and returns the text of each waveform."""
    if not ((run / MODEL_FILE).is_file() and (run / WORDS_FILE).is_file()):
        raise ValueError(
            f"{run} lacks {MODEL_FILE} or {WORDS_FILE}. Train first, or pass the model's folder "
            "with `--run`."
        )
    words = ["", *(run / WORDS_FILE).read_text(encoding="utf-8").split()]
    model = create_model(words)
    params = gossamer.load_pretrained(run / MODEL_FILE, model).params
    best = np.asarray(search(model, params, *encode(waveforms)))
    return [" ".join(words[label] for label in labels if label) for labels in best]


def read_audio(path: Path) -> np.ndarray:
    """Reads a short recording, and mixes its channels."""
    samples = np.concatenate(list(speech.audio.stream(path, SAMPLE_RATE)))  # [samples, channels]
    seconds = len(samples) / SAMPLE_RATE
    if not MIN_SECONDS <= seconds <= MAX_SECONDS:
        raise ValueError(
            f"{path} lasts {seconds:.2f} s. Pass one utterance of {MIN_SECONDS} to {MAX_SECONDS} s."
        )
    return samples.mean(axis=1)


def train_and_save(run: Path, training: list[Utterance], steps: int) -> list[str]:
    """Trains on the shorter recordings, saves the model, and returns its words."""
    max_samples = np.quantile([len(x.waveform) for x in training], MAX_LENGTH_QUANTILE)
    short = [x for x in training if len(x.waveform) <= max_samples]
    words = ["", *sorted({word for x in short for word in x.text.split()})]
    print(f"encoding the {len(short)} shortest of {len(training)} training recordings", flush=True)
    params = train(create_model(words), prepare(short, words), steps)
    save(run, words, params)
    print(f"saved the model and its words in {run}; use them with --transcribe FILE", flush=True)
    return words


def score(run: Path, held_out: list[Utterance], words: list[str]) -> None:
    """Prints some transcripts of the saved model, and its WER beside the bundled recognizer's."""
    spoken = [x.text for x in held_out]
    waveforms = [x.waveform for x in held_out]
    heard = transcribe(run, waveforms)
    for row in np.linspace(0, len(spoken) - 1, 5, dtype=int):
        print(f"spoken: {spoken[row]}\n heard: {heard[row]}")
    wer = speech.word_error_rate(spoken, heard)
    unknown = sum(word not in words for text in spoken for word in text.split())
    print(f"{wer.words} held-out words, of which {unknown} never occur in training", flush=True)

    # Training pays off only if it beats the recognizer that needs none.
    bundled = speech.load("english").transcribe_all(waveforms, SAMPLE_RATE)
    baseline = speech.word_error_rate(spoken, [x.text for x in bundled])
    print(f"baseline, the untouched bundled English recognizer: {format_rate(baseline)}")
    print(f"WER {format_rate(wer)}")


def format_rate(wer: Any) -> str:
    """Formats a word error rate with its confidence interval."""
    return f"{wer.rate:.1%} (95% interval {wer.low:.1%} to {wer.high:.1%})"


def main() -> None:
    """Trains, saves and scores a model, or transcribes files with a saved one."""
    parser = argparse.ArgumentParser(description="Trains a small 4-bit RNN-T with gossip.")
    parser.add_argument("steps", type=int, nargs="?", default=600)
    task = parser.add_mutually_exclusive_group()
    task.add_argument("--manifest", type=Path, help="a table with audio, text and speaker")
    task.add_argument(
        "--transcribe",
        type=Path,
        nargs="+",
        metavar="FILE",
        help="use the saved model instead of training",
    )
    parser.add_argument(
        "--language",
        type=find_code,
        help="the code, such as de; by default the manifest's `language` column, or en",
    )
    parser.add_argument(
        "--run",
        type=Path,
        default="runs/rnnt",
        help="the saved model's folder (runs/rnnt); training replaces the model",
    )
    options = parser.parse_args()
    if options.steps < 1:
        parser.error("the number of steps must be at least 1.")

    if options.transcribe:
        try:
            texts = transcribe(options.run, [read_audio(path) for path in options.transcribe])
        except (OSError, ValueError) as error:
            parser.error(str(error))
        for path, text in zip(options.transcribe, texts, strict=True):
            print(f"{path}: {text}")
        return

    gossamer.make_mesh((WORKERS,), ("data",))  # simulates the devices before anything uses JAX
    try:
        training, held_out = load_speakers(options.manifest, options.language)
        options.run.mkdir(parents=True, exist_ok=True)  # A bad path fails before the training.
    except (OSError, ValueError) as error:
        parser.error(str(error))
    words = train_and_save(options.run, training, options.steps)
    score(options.run, held_out, words)


if __name__ == "__main__":
    main()
