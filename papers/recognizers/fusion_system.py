"""An RNN-T and its two language models: trained in float, retrained, saved, and searched together.

Two hours of speech cannot train a whole encoder, so the RNN-T reads the frames of the frozen
encoder of the bundled model `english`. Those frames are the same for all systems.

Each network is trained once in float. A run then retrains all three, in float or under a policy of
`quantize`. The systems of a run take equally many steps, on the same batches.
"""

import dataclasses
import functools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from ... import quantize, speech
from ..trials import Trials
from .fusion_data import SpeechAndText

Variables = dict[str, Any]
Inputs = tuple[Any, ...]  # of a network: a batch of labels, after frames and paddings for the RNN-T
Loss = Callable[[Variables, Any, Inputs, jax.Array], jax.Array]

TRANSDUCER = speech.TransducerConfig(
    encoder_layers=1,
    encoder_size=64,
    reduce_after=(0,),
    embedding_size=32,
    predictor_size=96,
    joiner_size=64,
    joiner="additive",
    dropout=0.1,
    dropconnect=0.0,
    trunk="english",
)
LANGUAGE_MODELS = {
    "external": speech.LanguageModelConfig(size=256, embedding_size=32, dropout=0.0),
    "source": speech.LanguageModelConfig(size=96, embedding_size=32, dropout=0.0),  # as predictor
}
BATCH_SECONDS = 64  # at most, with padding; that leaves two recordings of LibriSpeech
PEAK_RATE = 1e-2
RETRAINING_RATE = 3e-3
CTC_WEIGHT = 0.3  # of the auxiliary loss, as in `gossamer train transducer`
BAND = 8  # label prefixes per frame; the whole lattice of 16 s would take most of a step's time

_TEXT_BATCH = 16, 80  # lines, and characters of a line
_ADAM = optax.chain(optax.clip_by_global_norm(5.0), optax.scale_by_adam(b2=0.98))


@dataclasses.dataclass(frozen=True)
class Steps:
    """How long each stage trains."""

    ctc: int  # of the encoder alone, which starts the RNN-T as in arXiv:2103.09935
    transducer: int
    external: int
    source: int
    retraining: int  # of each network, in each run


class Fusion(NamedTuple):
    """The weights of a search, named as `speech.load` takes them."""

    language_weight: float = 0.0
    source_weight: float = 0.0
    length_reward: float = 0.0


class Systems:
    """The recognizers of a study, each of which is trained when first needed."""

    def __init__(self, data: SpeechAndText, steps: Steps, trials: Trials):
        self.corpus, self.steps = data.corpus, steps
        self.trials = trials.of("fusion", steps, data.contents())
        num_labels = len(self.corpus.vocabulary)
        self.models: dict[str, Any] = {"transducer": speech.Transducer(TRANSDUCER, num_labels)}
        for name, config in LANGUAGE_MODELS.items():
            self.models[name] = speech.LanguageModel(config, num_labels)
        self._texts = {"external": data.outside_text, "source": " ".join(self.corpus.train.texts)}

    def load(
        self, policy: str | None, run: int, beam: int, fusion: Fusion
    ) -> speech.SpeechRecognizer:
        """Opens a system's files as a user would; `policy` is None for float."""
        options: dict[str, Any] = {"beam": beam, **fusion._asdict()}
        if fusion.language_weight:
            options["language_model"] = self.retrain("external", policy, run)
            options["source_model"] = self.retrain("source", policy, run)
        transducer = self.retrain("transducer", policy, run)
        return speech.load(transducer, vad=False, cache_frames=True, **options)

    def retrain(self, name: str, policy: str | None, run: int) -> Path:
        """Retrains a float network under a policy, and returns its file."""
        path = self.trials.folder / f"{name}-{policy or 'float'}-{run}.safetensors"
        if path.exists():
            return path
        model, variables = self.models[name], self.trials.arrays(name, lambda: self.pretrain(name))
        batches = self._read_batches(name, seed=run + 1)
        calibration = next(batches)
        if policy is not None:
            model = quantize(model, policy)
            variables = _calibrate(model, variables, calibration)
        loss = transducer_loss if name == "transducer" else language_model_loss
        steps = self.steps.retraining
        variables = train(loss, model, variables, batches, RETRAINING_RATE, steps, seed=run + 1)
        speech.save(path, model, variables, self.corpus)
        return path

    def pretrain(self, name: str) -> Variables:
        """Trains a network from scratch, in float."""
        model, seed = self.models[name], self.trials.first_seed
        batches = self._read_batches(name, seed)
        variables = jax.jit(model.init)(jax.random.key(seed), *next(batches))
        if name != "transducer":
            steps = getattr(self.steps, name)
            return train(language_model_loss, model, variables, batches, PEAK_RATE, steps, seed)
        for loss, steps in (ctc_loss, self.steps.ctc), (transducer_loss, self.steps.transducer):
            variables = train(loss, model, variables, batches, PEAK_RATE, steps, seed)
        return variables

    def _read_batches(self, name: str, seed: int) -> Iterator[Inputs]:
        if name != "transducer":
            return _draw_lines(self.corpus.vocabulary.encode(self._texts[name]), seed)
        batches = speech.batches(
            self.corpus,
            batch_size=16,
            batch_seconds=BATCH_SECONDS,
            num_buckets=1,
            frozen_encoder=TRANSDUCER.trunk,
            seed=seed,
            num_readers=0,
        )
        return ((np.float32(x["frames"]), x["frame_paddings"], x["labels"]) for x in batches)


def _draw_lines(labels: np.ndarray, seed: int) -> Iterator[Inputs]:
    """Yields batches of random passages of a text, which ignore the ends of sentences."""
    num_lines, width = _TEXT_BATCH
    generator = np.random.default_rng(seed)
    while True:
        starts = generator.integers(len(labels), size=(num_lines, 1))
        yield (labels.take(starts + np.arange(width), mode="wrap"),)


def language_model_loss(variables: Variables, model: Any, inputs: Inputs, _: Any) -> jax.Array:
    """Returns the cross entropy per character."""
    (labels,) = inputs
    logits = model.apply(variables, labels)[:, :-1]
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def ctc_loss(variables: Variables, model: Any, inputs: Inputs, key: jax.Array) -> jax.Array:
    """Returns the encoder's CTC loss per character."""
    frames, paddings, labels = inputs
    network = model.bind(variables, rngs={"dropout": key})
    encoded, paddings = network.encode(frames, paddings, deterministic=False)
    losses = speech.ctc_loss(network.connect(encoded), paddings, labels, labels == 0)
    return losses.sum() / (labels > 0).sum()


def transducer_loss(variables: Variables, model: Any, inputs: Inputs, key: jax.Array) -> jax.Array:
    """Returns the RNN-T loss per character, with the auxiliary CTC loss."""
    frames, paddings, labels = inputs
    network = model.bind(variables, rngs={"dropout": key})
    encoded, paddings = network.encode(frames, paddings, deterministic=False)
    predicted = network.predict(labels, deterministic=False)
    targets = paddings, labels, labels == 0
    ctc_logits = network.connect(encoded)
    band = {"centers": speech.ctc_centers(ctc_logits, *targets), "width": BAND}
    losses = speech.banded_transducer_loss(network.join, encoded, predicted, *targets, **band)
    losses += CTC_WEIGHT * speech.ctc_loss(ctc_logits, *targets)
    return losses.sum() / (labels > 0).sum()


def train(
    loss: Loss,
    model: Any,
    variables: Variables,
    batches: Iterator[Inputs],
    peak_rate: float,
    steps: int,
    seed: int,
) -> Variables:
    """Trains with Adam, whose learning rate rises for a tenth of the steps and then falls to 0."""
    rates = np.interp(range(steps), [-1, steps / 10, steps], [0, peak_rate, 0])
    keys = jax.random.split(jax.random.key(seed), steps)
    state = jax.jit(_ADAM.init)(variables)
    for rate, key in zip(rates.astype(np.float32), keys, strict=True):
        variables, state = _step(loss, model, variables, state, next(batches), key, rate)
    return jax.device_get(variables)


@functools.partial(jax.jit, static_argnums=(0, 1))  # all runs of a network share one compilation
def _step(
    loss: Loss, model: Any, variables: Variables, state: Any, inputs: Inputs, key: Any, rate: Any
) -> tuple[Variables, Any]:
    updates, state = _ADAM.update(jax.grad(loss)(variables, model, inputs, key), state)
    return jax.tree.map(lambda x, update: x - rate * update, variables, updates), state


@functools.partial(jax.jit, static_argnums=0)
def _calibrate(model: Any, variables: Variables, inputs: Inputs) -> Variables:
    return model.from_float(variables, *inputs)
