"""An RNN-T and its two language models: trained in float, retrained, saved, and searched together.

Two hours of speech cannot train a whole encoder, so the RNN-T reads the frames of the frozen
encoder of the bundled model `english`. Those frames are the same for all systems. Of its own
encoder layers, the first stays in float under every policy, as arXiv:2108.12074 advises.

Each network is trained once in float. A run then retrains all three, in float or under a policy of
`quantize`. The systems of a run take equally many steps, on the same batches. Each network gets as
many as it needs to converge in four bits, by its validation loss.
"""

import dataclasses
import functools
import itertools
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ... import quantize, speech
from ..timing import time_step
from ..trials import Trials
from .fusion_data import SpeechAndText
from .fusion_training import (
    LINE,
    Inputs,
    Loss,
    Recordings,
    Run,
    Schedule,
    Text,
    Variables,
    ctc_loss,
    language_model_loss,
    take_steps,
    train,
    transducer_loss,
)

TRUNK = "english"  # the frozen encoder
FLOAT_LAYER = "encoder_1"
TAILORED = "int4_paper"  # the policy under which convergence is judged
# Retraining has converged if twice the steps lower the validation loss by less than this share. The
# same share of a WER of 30% is under half of the 1.3 points that the claim on accuracy allows.
TOLERANCE = 0.02

_VALIDATION_BATCHES = 16  # of text; about as many characters as the validation transcripts have
_FRAMES_PER_SECOND, _FRAME_SIZE = 50, 512  # of the frozen encoder
_LABELS_PER_SECOND = 18  # of a fast speaker
_TIMED_LABELS = 30  # the alphabet of English, with the blank
_TIMED_ON_A_CPU = {"transducer": 2, "external": 16, "source": 16}  # recordings or lines


@dataclasses.dataclass(frozen=True)
class Recipe:
    """The three networks, their batches and their learning rates."""

    transducer: speech.TransducerConfig  # whose `trunk` is `TRUNK`
    external: speech.LanguageModelConfig
    source: speech.LanguageModelConfig
    recordings: int  # of a batch; they are halved until they fit into `batch_seconds`
    batch_seconds: int  # with padding
    lines: int  # of a batch of text
    peak_rate: float  # of the training from scratch
    retraining_rate: float  # likewise at its peak

    def make_models(self, num_labels: int) -> dict[str, Any]:
        """Returns the networks in float, by their names."""
        return {
            "transducer": speech.Transducer(self.transducer, num_labels),
            "external": speech.LanguageModel(self.external, num_labels),
            "source": speech.LanguageModel(self.source, num_labels),
        }


SMALL = Recipe(
    transducer=speech.TransducerConfig(
        encoder_layers=2,
        encoder_size=64,
        reduce_after=(0,),
        embedding_size=32,
        predictor_size=96,
        joiner_size=64,
        joiner="additive",
        dropout=0.1,
        dropconnect=0.0,
        trunk=TRUNK,
    ),
    external=speech.LanguageModelConfig(size=256, embedding_size=32, dropout=0.0),
    source=speech.LanguageModelConfig(size=96, embedding_size=32, dropout=0.0),  # as the predictor
    recordings=16,
    batch_seconds=64,  # That leaves two recordings of LibriSpeech.
    lines=16,
    peak_rate=1e-2,
    retraining_rate=3e-3,
)


@dataclasses.dataclass(frozen=True)
class Steps:
    """How long each stage trains."""

    ctc: int  # of the encoder alone, which starts the RNN-T as in arXiv:2103.09935
    transducer: int
    external: int
    source: int
    retraining: tuple[int, ...]  # the lengths that a network may get, each twice the one before

    @property
    def most(self) -> int:
        """The steps of the longest stage."""
        return max(self.ctc, self.transducer, self.external, self.source, *self.retraining)

    def stages_of(self, name: str) -> dict[Loss, int]:
        """Returns the steps of each loss with which a network trains from scratch, in order."""
        if name == "transducer":
            return {ctc_loss: self.ctc, transducer_loss: self.transducer}
        return {language_model_loss: getattr(self, name)}


class Fusion(NamedTuple):
    """The weights of a search, named as `speech.load` takes them."""

    language_weight: float = 0.0
    source_weight: float = 0.0
    length_reward: float = 0.0


class Systems:
    """The recognizers of a study, each of which is trained when first needed."""

    def __init__(self, data: SpeechAndText, recipe: Recipe, steps: Steps, trials: Trials):
        self.corpus = dataclasses.replace(data.corpus, dev=data.validation.recordings)
        self.recipe = recipe
        self.steps = steps
        self.trials = trials.of("fusion", (recipe, steps), data.contents())
        self.models = recipe.make_models(len(self.corpus.vocabulary))
        self._texts = {"external": data.outside_text, "source": " ".join(self.corpus.train.texts)}
        self._data = functools.cache(self._put_on_device)
        self._draws = functools.cache(self._draw)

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
        (variables,) = self._retrain_for(self.convergence[name]["steps"], name, policy, [run])
        speech.save(path, with_policy(self.models[name], policy), variables, self.corpus)
        return path

    def retrain_together(self, policies: Collection[str | None], runs: Sequence[int]) -> None:
        """Retrains all networks of some systems ahead of `load`, so that their runs are mapped."""
        for name, policy in itertools.product(self.models, policies):
            self._retrain_for(self.convergence[name]["steps"], name, policy, runs)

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
        (variables,) = self._retrain_for(steps, name, policy, [self.trials.first_seed])
        if name == "transducer":
            batches = (Recordings.of(x).as_inputs() for x in self._read_frames("dev"))
        else:
            text = Text(self.corpus.vocabulary.encode(" ".join(self.corpus.dev.texts)))
            starts = text.draw_starts(_VALIDATION_BATCHES, self.recipe.lines, seed=0)
            batches = map(text.take, starts)
        model = with_policy(self.models[name], policy)
        variables = jax.device_put(variables)  # once, and not with each batch
        return float(np.mean([_evaluate(_loss_of(name), model, variables, x) for x in batches]))

    def _retrain_for(
        self, steps: int, name: str, policy: str | None, runs: Sequence[int]
    ) -> list[Variables]:
        model = with_policy(self.models[name], policy)

        def prepare(variables: Variables, run: int) -> Run:
            draws = self._draws(name, 1 + max(self.steps.retraining), seed=run + 1)
            if policy is not None:
                variables = _calibrate(model, variables, self._data(name).take(draws[0]))
            return Run(variables, draws[1:], seed=run + 1)

        def compute(missing: list[int]) -> Iterator[Variables]:
            in_float = self.trials.arrays(name, lambda: self.pretrain(name))
            prepared = (prepare(in_float, run) for run in missing)
            schedule = Schedule(self.recipe.retraining_rate, steps, self.steps.most)
            return train(_loss_of(name), model, self._data(name), prepared, schedule)

        return self.trials.arrays_of_each((name, policy, steps), compute, runs)

    def pretrain(self, name: str) -> Variables:
        """Trains a network from scratch, in float."""
        model, data, seed = self.models[name], self._data(name), self.trials.first_seed
        stages = self.steps.stages_of(name)
        draws = self._draws(name, 1 + sum(stages.values()), seed)
        variables = jax.jit(model.init)(jax.random.key(seed), *data.take(draws[0]))
        first = 1  # Each stage continues with the batches that the one before has left.
        for loss, steps in stages.items():
            run = Run(variables, draws[first:], seed)
            schedule = Schedule(self.recipe.peak_rate, steps, self.steps.most)
            (variables,) = train(loss, model, data, [run], schedule)
            first += steps
        return variables

    def _put_on_device(self, name: str) -> Any:
        """Returns a network's training data: `Recordings` or a `Text`."""
        if name == "transducer":
            return jax.device_put(Recordings.collect(self._read_frames("train")))
        return jax.device_put(Text(self.corpus.vocabulary.encode(self._texts[name])))

    def _draw(self, name: str, steps: int, seed: int) -> np.ndarray:
        """Returns the draws ``[steps, batch]`` of a network's training batches."""
        if name != "transducer":
            return self._data(name).draw_starts(steps, self.recipe.lines, seed)
        batches = itertools.islice(self._read_speech("train", seed=seed), steps)
        return np.stack([batch["index"] for batch in batches])

    def _read_frames(self, split: Literal["train", "dev"]) -> Iterator[dict[str, Any]]:
        return self._read_speech(split, frozen_encoder=TRUNK, num_epochs=1)

    def _read_speech(
        self, split: Literal["train", "dev"], **options: Any
    ) -> Iterator[dict[str, Any]]:
        return speech.batches(
            self.corpus,
            split,
            batch_size=self.recipe.recordings,
            batch_seconds=self.recipe.batch_seconds,
            row_multiple=1,  # Devices share the runs, and not a batch.
            num_buckets=1,
            num_readers=0,
            **options,
        )


def with_policy(model: Any, policy: str | None) -> Any:
    """Returns a network under a policy, but for the first encoder layer; None leaves it float."""
    if policy is None:
        return model
    keep = f"{FLOAT_LAYER}/.*" if isinstance(model, speech.Transducer) else None
    return quantize(model, policy, keep=keep)


def time_one_step(recipe: Recipe, name: str, policy: str | None) -> float:
    """Returns the seconds of a network's step on its largest batch, in float or under a policy."""
    model = with_policy(recipe.make_models(_TIMED_LABELS)[name], policy)
    step = jax.jit(functools.partial(take_steps, loss=_loss_of(name), model=model))

    def prepare(rows: int) -> Any:
        data = make_recordings(recipe, 1) if name == "transducer" else Text(jnp.ones(LINE, int))
        draws, key = np.zeros((1, rows), np.int32), jax.random.key(0)
        variables = jax.jit(model.init)(key, *data.take(draws[0]))
        rates = np.float32([recipe.peak_rate])
        return functools.partial(step, (variables, draws, key), (data, rates, 1))

    batch = recipe.recordings if name == "transducer" else recipe.lines
    return time_step(prepare, batch, _TIMED_ON_A_CPU[name])


def make_recordings(recipe: Recipe, number: int) -> Recordings:
    """Returns random recordings, of the longest duration at which a batch keeps all its rows."""
    seconds = recipe.batch_seconds / recipe.recordings
    shape = number, round(seconds * _FRAMES_PER_SECOND)
    frames = jax.random.normal(jax.random.key(0), (*shape, _FRAME_SIZE), jnp.float16)
    labels = jnp.ones((number, round(seconds * _LABELS_PER_SECOND)), int)
    return Recordings(frames, jnp.zeros(shape), labels)


def has_converged(losses: Sequence[float]) -> bool:
    """Tells whether the last doubling of the steps lowered the loss by less than `TOLERANCE`."""
    return len(losses) > 1 and losses[-1] > (1 - TOLERANCE) * losses[-2]


def _loss_of(name: str) -> Loss:
    return transducer_loss if name == "transducer" else language_model_loss


@functools.partial(jax.jit, static_argnums=(0, 1))
def _evaluate(loss: Loss, model: Any, variables: Variables, inputs: Inputs) -> jax.Array:
    return loss(variables, model, inputs, None)


@functools.partial(jax.jit, static_argnums=0)
def _calibrate(model: Any, variables: Variables, inputs: Inputs) -> Variables:
    return model.from_float(variables, *inputs)
