"""An RNN-T and its two language models: trained in float, retrained, saved, and searched together.

Two hours of speech cannot train a whole encoder, so the RNN-T reads the frames of the frozen
encoder of the bundled model `english`. Those frames are the same for all systems. Of its own two
encoder layers, the first stays in float under every policy, as arXiv:2108.12074 advises.

Each network is trained once in float. A run then retrains all three, in float or under a policy of
`quantize`. The systems of a run take equally many steps, on the same batches. Each network gets as
many as it needs to converge in four bits, by its validation loss.
"""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import numpy as np
import optax

from ... import quantize, speech
from ..trials import Trials
from .fusion_data import SpeechAndText

Variables = dict[str, Any]
Inputs = tuple[Any, ...]  # of a network: a batch of labels, after frames and paddings for the RNN-T
Loss = Callable[[Variables, Any, Inputs, Any], jax.Array]

TRANSDUCER = speech.TransducerConfig(
    encoder_layers=2,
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
FLOAT_LAYER = "encoder_1"
TAILORED = "int4_paper"  # the policy under which convergence is judged
BATCH_SECONDS = 64  # at most, with padding; that leaves two recordings of LibriSpeech
PEAK_RATE = 1e-2
RETRAINING_RATE = 3e-3
CTC_WEIGHT = 0.3  # of the auxiliary loss, as in `gossamer train transducer`
BAND = 8  # label prefixes per frame; the whole lattice of 16 s would take most of a step's time
# Retraining has converged if twice the steps lower the validation loss by less than this share. The
# same share of a WER of 30% is under half of the 1.3 points that the claim on accuracy allows.
TOLERANCE = 0.02

_TEXT_BATCH = 16, 80  # lines, and characters of a line
_VALIDATION_BATCHES = 16  # of text; about as many characters as the validation transcripts have
_ADAM = optax.chain(optax.clip_by_global_norm(5.0), optax.scale_by_adam(b2=0.98))


@dataclasses.dataclass(frozen=True)
class Steps:
    """How long each stage trains."""

    ctc: int  # of the encoder alone, which starts the RNN-T as in arXiv:2103.09935
    transducer: int
    external: int
    source: int
    retraining: tuple[int, ...]  # the lengths that a network may get, each twice the one before


class Fusion(NamedTuple):
    """The weights of a search, named as `speech.load` takes them."""

    language_weight: float = 0.0
    source_weight: float = 0.0
    length_reward: float = 0.0


class Systems:
    """The recognizers of a study, each of which is trained when first needed."""

    def __init__(self, data: SpeechAndText, steps: Steps, trials: Trials):
        self.corpus = dataclasses.replace(data.corpus, dev=data.validation.recordings)
        self.steps = steps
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
        variables = self._retrain_for(self.convergence[name]["steps"], name, policy, run)
        speech.save(path, self._with_policy(name, policy), variables, self.corpus)
        return path

    @functools.cached_property
    def convergence(self) -> dict[str, dict[str, Any]]:
        """Each network's "steps" of retraining, and the validation losses that chose them.

        "losses" are in four bits, for the first of `Steps.retraining`. "float" is the loss of the
        float network after the chosen steps.
        """
        return {name: self._converge(name) for name in self.models}

    def _converge(self, name: str) -> dict[str, Any]:
        def validate(policy: str | None, steps: int) -> float:
            cases = [(name, policy, steps)]
            return self.trials.each(f"validation of the {name} model", self._validate, cases)[0]

        # Each length is a run of its own, since the learning rate falls to 0 at its end.
        losses = []
        for steps in self.steps.retraining:
            losses.append(validate(TAILORED, steps))
            if has_converged(losses):
                break
        # A network that has not converged gets the most steps.
        steps = self.steps.retraining[len(losses) - 2 if has_converged(losses) else -1]
        return {"steps": steps, "losses": losses, "float": validate(None, steps)}

    def _validate(self, name: str, policy: str | None, steps: int) -> float:
        """Returns a network's mean loss on validation data, after the first run's retraining."""
        variables = self._retrain_for(steps, name, policy, self.trials.first_seed)
        if name == "transducer":
            batches = self._read_speech("dev", seed=0, num_epochs=1)
        else:
            labels = self.corpus.vocabulary.encode(" ".join(self.corpus.dev.texts))
            batches = itertools.islice(_draw_lines(labels, seed=0), _VALIDATION_BATCHES)
        model = self._with_policy(name, policy)
        return float(np.mean([_evaluate(_loss_of(name), model, variables, x) for x in batches]))

    def _retrain_for(self, steps: int, name: str, policy: str | None, run: int) -> Variables:
        def compute() -> Variables:
            model = self._with_policy(name, policy)
            variables = self.trials.arrays(name, lambda: self.pretrain(name))
            batches = self._read_batches(name, seed=run + 1)
            calibration = next(batches)
            if policy is not None:
                variables = _calibrate(model, variables, calibration)
            return train(_loss_of(name), model, variables, batches, RETRAINING_RATE, steps, run + 1)

        return self.trials.arrays((name, policy, run, steps), compute)

    def _with_policy(self, name: str, policy: str | None) -> Any:
        if policy is None:
            return self.models[name]
        keep = f"{FLOAT_LAYER}/.*" if name == "transducer" else None
        return quantize(self.models[name], policy, keep=keep)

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
        return self._read_speech("train", seed)

    def _read_speech(
        self, split: Literal["train", "dev"], seed: int, num_epochs: int | None = None
    ) -> Iterator[Inputs]:
        batches = speech.batches(
            self.corpus,
            split,
            batch_size=16,
            batch_seconds=BATCH_SECONDS,
            num_buckets=1,
            frozen_encoder=TRANSDUCER.trunk,
            seed=seed,
            num_epochs=num_epochs,
            num_readers=0,
        )
        return ((np.float32(x["frames"]), x["frame_paddings"], x["labels"]) for x in batches)


def has_converged(losses: Sequence[float]) -> bool:
    """Tells whether the last doubling of the steps lowered the loss by less than `TOLERANCE`."""
    return len(losses) > 1 and losses[-1] > (1 - TOLERANCE) * losses[-2]


def _loss_of(name: str) -> Loss:
    return transducer_loss if name == "transducer" else language_model_loss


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


def ctc_loss(variables: Variables, model: Any, inputs: Inputs, key: Any) -> jax.Array:
    """Returns the encoder's CTC loss per character."""
    frames, paddings, labels = inputs
    network = model.bind(variables, rngs={"dropout": key})
    encoded, paddings = network.encode(frames, paddings, deterministic=False)
    losses = speech.ctc_loss(network.connect(encoded), paddings, labels, labels == 0)
    return losses.sum() / (labels > 0).sum()


def transducer_loss(variables: Variables, model: Any, inputs: Inputs, key: Any) -> jax.Array:
    """Returns the RNN-T loss per character, with the auxiliary CTC loss; no key, no dropout."""
    frames, paddings, labels = inputs
    network = model.bind(variables, rngs=None if key is None else {"dropout": key})
    encoded, paddings = network.encode(frames, paddings, deterministic=key is None)
    predicted = network.predict(labels, deterministic=key is None)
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


@functools.partial(jax.jit, static_argnums=(0, 1))
def _evaluate(loss: Loss, model: Any, variables: Variables, inputs: Inputs) -> jax.Array:
    return loss(variables, model, inputs, None)


@functools.partial(jax.jit, static_argnums=0)
def _calibrate(model: Any, variables: Variables, inputs: Inputs) -> Variables:
    return model.from_float(variables, *inputs)
