"""One run of the large-batch study on speech: new top layers for a hybrid's frozen encoder.

From a random start they learn the tied state of each frame by SGD with momentum.  Methods and
linear scaling are those of the study on images, see `image_study_config`.
"""

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...core.learners_config import CompressionConfig, LearnersConfig
from ...core.quantization.tensor import dequantized_matmul
from ...core.training import distribute, runner
from ...core.training.numbered_batches import NumberedBatches
from ...core.training.turns import in_turns
from ...speech.decoding import word_search
from ...speech.scoring import word_error
from ...vision.study_config import METHODS
from .encoded_speech import Frames

Layers = list[dict[str, jax.Array]]  # "kernel" and "bias" of each

BATCH_SIZE = 256  # frames; with this rate, the recalled base of arXiv:2112.01433
LEARNING_RATE = 0.1


@dataclass(frozen=True)
class Config:
    """A training run."""

    learners: LearnersConfig
    compression: CompressionConfig
    batch_size: int
    learning_rate: float
    steps: int
    seed: int
    log_every: int
    checkpoint_every: int
    hidden: tuple[int, ...] = (128, 64)
    warmup: float = 0.2
    momentum: float = 0.9


def configure(method: str, *, batch: int, rate: float, steps: int, seed: int) -> Config:
    """A run of eight learners.

    Args:
        method: a name of `METHODS`.
        batch: factor of the base batch size and of the learning rate.
        rate: further factor of the learning rate.
        steps: at the base batch size; the number of frames is the same at all.
        seed: of the parameters and of all random draws.
    """
    if not (1 <= batch <= steps and rate > 0):
        raise ValueError(
            f"`batch` must be from 1 to the {steps} steps and `rate` positive, got {batch} and "
            f"{rate}."
        )
    steps //= batch
    every = math.ceil(steps / 16)
    return Config(
        LearnersConfig(number=8, diagnose_every=every, **METHODS[method].learners),
        CompressionConfig(**METHODS[method].compression),
        batch_size=batch * BATCH_SIZE,
        learning_rate=batch * rate * LEARNING_RATE,
        steps=steps,
        seed=seed,
        log_every=every,
        checkpoint_every=steps,
    )


def train(config: Config, frames: Frames, num_states: int, folder: Path) -> Layers:
    """The mean of the learners' layers.

    Raises:
        FloatingPointError: if training diverged.
    """
    schedule = optax.warmup_cosine_decay_schedule(
        0.0, config.learning_rate, round(config.warmup * config.steps), config.steps
    )
    rule = optax.sgd(schedule, momentum=config.momentum)
    sizes = (frames.hidden.shape[1], *config.hidden, num_states)
    task = runner.Task(
        loss=in_turns(_loss),
        params=_initialize(jax.random.key(config.seed), sizes),
        optimizer=distribute.distribute(
            rule, config.learners, config.compression, num_steps=config.steps
        ),
        schedule=schedule,
        batches=_Batches(config, frames),
        num_steps=config.steps,
        curvature=False,
    )
    return runner.train(task, config, folder, show_progress=False).model.params


def evaluate(layers: Layers, frames: Frames, search: word_search.WordSearch) -> dict[str, float]:
    """The cross-entropy of held-out frames ("loss") and, if training converged, the "wer".

    It converged if the loss is below half of that of a uniform prediction.
    """
    scores = np.asarray(jax.nn.log_softmax(_logits(layers, frames.hidden)))
    loss = -float(scores[np.arange(len(scores)), frames.states].mean())
    if not loss < math.log(scores.shape[1]) / 2:
        return {"loss": loss} if math.isfinite(loss) else {}
    recordings = np.split(scores - search.model.log_priors, np.cumsum(frames.lengths)[:-1])
    heard = [transcript.text for transcript in word_search.decode(search, recordings)]
    return {"loss": loss, "wer": word_error.word_error_rate(frames.texts.tolist(), heard).rate}


def _initialize(key: jax.Array, sizes: Sequence[int]) -> Layers:
    draw = jax.nn.initializers.lecun_normal()
    return [
        {"kernel": draw(jax.random.fold_in(key, index), shape), "bias": jnp.zeros(shape[1])}
        for index, shape in enumerate(itertools.pairwise(sizes))
    ]


@jax.jit
def _logits(layers: Layers, hidden: jax.Array) -> jax.Array:
    def dense(layer: dict[str, jax.Array], x: jax.Array) -> jax.Array:
        return dequantized_matmul(x, layer["kernel"]) + layer["bias"][None]

    x = jax.nn.standardize(hidden.astype(jnp.float32))
    for layer in layers[:-1]:
        x = jax.nn.relu(dense(layer, x))
    return dense(layers[-1], x)


def _loss(layers: Layers, batch: dict[str, jax.Array], _: jax.Array) -> tuple[jax.Array, dict]:
    logits = _logits(layers, batch["hidden"])
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["states"]).mean(), {}


@dataclass
class _Batches(NumberedBatches):
    """Frames drawn with replacement."""

    config: Config
    frames: Frames

    def load(self, number: int) -> dict[str, np.ndarray]:
        random = np.random.default_rng((self.config.seed, number))
        chosen = random.integers(len(self.frames.states), size=self.config.batch_size)
        chosen = chosen.reshape(self.config.learners.number, -1)
        return {"hidden": self.frames.hidden[chosen], "states": self.frames.states[chosen]}
