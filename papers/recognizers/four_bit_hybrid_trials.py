"""Table 1 of arXiv:2108.12074 on splits of the speakers: a DBLSTM in float and in 4 bits.

One float network is fine-tuned under each policy, and in float too, on the same batches.
"""

import dataclasses
import functools
import itertools
import time
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
import optax

from ... import quantize, speech
from .. import mapped_runs
from ..mapped_runs import map_runs
from ..timing import time_step
from . import dblstm
from .dblstm import AlignedSpeech, Frames
from .speakers import LONGEST_SECONDS, Split

# The rows of table 1, with the quantizers of their weights and their activations.
POLICIES = {
    "float": None,
    "8 bits": "int8",  # MAX, MAX
    "MAX": "int4_max",  # MAX, MAX
    "SAWB": "int4_sawb",  # SAWB, MAX
    "PACT": "int4_pact",  # SAWB, PACT
    "BAC": "int4_bac",  # SAWB, BAC
}
NOT_RETRAINED = "MAX, not retrained"

_CALIBRATION_BATCH = 256  # segments, from which the clipping thresholds start
_HALVINGS = 5  # of the learning rate during fine-tuning; section 3.3 halves it too
_BEAM = 8.0  # on validation data, 2% more errors than the default of 14, in under half the time
_RECORDINGS_AT_ONCE = 16
_LONGEST = round(LONGEST_SECONDS / dblstm.FRAME_SECONDS)  # frames of a recording
_TIMED_STEPS = 15
_TIMED_ON_A_CPU = 16  # segments, for an estimate
# The step multiplies by the learning rate itself, so that all rates share one compilation.
_ADAMW = optax.chain(optax.clip_by_global_norm(5.0), optax.adamw(1.0, weight_decay=0.01))


@dataclasses.dataclass(frozen=True)
class Recipe:
    """The network and its training in float."""

    layers: int
    cells: int  # of each direction
    steps: int
    fine_tuning_steps: int
    peak_rate: float = 1e-2
    batch: int = 32  # segments
    bottleneck: int | None = None  # of the layer before the output; by default as many as `cells`
    most_pdfs: int = dblstm.NUM_PDFS


def run_splits(
    recipe: Recipe,
    data: AlignedSpeech,
    rates: Sequence[float],
    numbers: Sequence[int],
    *,
    is_pilot: bool = False,
) -> list[list[dict[str, Any]]]:
    """Returns a result for each split, and each learning rate at which fine-tuning may start.

    It has each speaker's "words", and ``[row]["errors"]`` and ``[row]["loss"]`` of each speaker.
    """
    models, frames = _make_models(recipe, data.alignment.num_pdfs), data.on_device()
    trials = [_Trial(data, number, recipe.batch, is_pilot) for number in numbers]

    knots = [0, recipe.steps / 10, recipe.steps], [0, recipe.peak_rate, 0]
    schedule = np.interp(range(recipe.steps), *knots)
    runs = (x.plan(x.initialize(models["float"]), schedule) for x in trials)
    in_float = map_runs(train, runs, frames, model=models["float"])
    starts = [x.calibrate(models, weights) for x, weights in zip(trials, in_float, strict=True)]

    results = []
    for trial, start in zip(trials, starts, strict=True):
        shared = trial.count() | {NOT_RETRAINED: trial.score(models["MAX"], start["MAX"])}
        training_frames = data.frames_of(trial.split.train_indices)
        segments = training_frames.draw_segments(np.random.default_rng(0), recipe.batch)
        timed = _time_steps(models, start, segments)
        results.append([shared | {"seconds": timed} for _ in rates])

    steps = np.arange(recipe.fine_tuning_steps)
    decay = 0.5 ** (steps * (_HALVINGS + 1) // len(steps))
    pairs = list(itertools.product(range(len(trials)), range(len(rates))))
    for row, model in models.items():
        runs = (trials[i].plan(starts[i][row], rates[j] * decay) for i, j in pairs)
        for (i, j), weights in zip(pairs, map_runs(train, runs, frames, model=model), strict=True):
            results[i][j][row] = trials[i].score(model, weights)
    return results


def estimate_seconds(recipe: Recipe) -> float:
    """Estimates the time of a split on one device; all fine-tuning counts as that under BAC."""
    models = _make_models(recipe, recipe.most_pdfs)

    def prepare(model: Any, rows: int) -> Any:
        key = jax.random.key(0)
        features = jax.random.normal(key, (rows, dblstm.SEGMENT, dblstm.FEATURES))
        targets = np.zeros((rows, dblstm.SEGMENT), np.int32)
        variables = _init(model, key, features, np.float32(targets))
        state = _ADAMW.init(variables)
        return functools.partial(_step, model, variables, state, (features, targets), key, 0.0)

    in_float, quantized = (
        time_step(functools.partial(prepare, models[row]), recipe.batch, _TIMED_ON_A_CPU)
        for row in ("float", "BAC")
    )
    return recipe.steps * in_float + len(POLICIES) * recipe.fine_tuning_steps * quantized


class _Trial:
    """A split of the speakers, whose number is also its seed."""

    def __init__(self, data: AlignedSpeech, number: int, batch: int, is_pilot: bool):
        self._data, self._seed, self._batch = data, number, batch
        self.split = data.speakers.split(number, is_pilot=is_pilot)
        self._decoder = _decoder(data, self.split)
        frames, generator = data.frames_of(self.split.train_indices), np.random.default_rng(number)
        features, targets = frames.draw_segments(generator, _CALIBRATION_BATCH)
        self._sample = features, np.zeros(targets.shape, np.float32)

    def initialize(self, model: Any) -> Any:
        return _init(model, jax.random.key(self._seed), *self._sample)

    def calibrate(self, models: dict[str, Any], in_float: Any) -> dict[str, Any]:
        """Returns the variables from which each row starts."""
        return {
            row: in_float if row == "float" else _calibrate(model, in_float, *self._sample)
            for row, model in models.items()
        }

    def plan(self, variables: Any, rates: np.ndarray) -> Any:
        """Returns a run for `train`; those of equal length get the same batches."""
        generator = np.random.default_rng([self._seed, len(rates)])
        keys = generator.integers(2**32, size=(len(rates), 2), dtype=np.uint32)
        draws = self._data.draw(self.split.train_indices, generator, len(rates), self._batch)
        return variables, draws, keys, rates.astype(np.float32)

    def count(self) -> dict[str, np.ndarray]:
        """Returns each scored speaker's "words" and "frames"."""
        scored = self._data.frames_of(self.split.test_indices)
        return {"words": self.split.count_words(), "frames": _count_frames(self.split, scored)}

    def score(self, model: Any, variables: Any) -> dict[str, np.ndarray]:
        scored = self._data.frames_of(self.split.test_indices)
        return _score(self.split, scored, self._decoder, model, variables)


@functools.cache  # JAX keeps what it has compiled for a model
def _make_models(recipe: Recipe, num_pdfs: int) -> dict[str, Any]:
    bottleneck = recipe.bottleneck or recipe.cells
    config = speech.AcousticModelConfig(recipe.layers, recipe.cells, bottleneck, dropout=0.25)
    model = speech.AcousticModel(config, num_pdfs)
    return {row: quantize(model, policy) if policy else model for row, policy in POLICIES.items()}


def _decoder(data: AlignedSpeech, split: Split) -> speech.WordDecoder:
    """Returns a decoder whose trigram model knows only the texts of the training speakers."""
    return speech.WordDecoder(dataclasses.replace(data.alignment, texts=split.corpus.train.texts))


@jax.jit(static_argnums=0)
def _init(model: Any, key: jax.Array, features: Any, paddings: Any) -> Any:
    return model.init(key, features, paddings)


@jax.jit(static_argnums=0)
def _calibrate(model: Any, variables: Any, features: Any, paddings: Any) -> Any:
    return model.from_float(variables, features, paddings)


@jax.jit(static_argnums=0)
def _step(model: Any, variables: Any, state: Any, segments: Any, key: Any, rate: Any) -> Any:
    gradients = jax.grad(dblstm.training_loss, argnums=1)(model, variables, segments, key)
    updates, state = _ADAMW.update(gradients, state, variables)
    return optax.apply_updates(variables, optax.tree.scale(rate, updates)), state


def train(run: Any, frames: Any, *, model: Any) -> Any:
    """Takes a step at each rate of a run: its variables, `Draws`, keys and learning rates."""
    variables, (positions, starts), keys, rates = run

    def step(carry: Any, inputs: Any) -> tuple[Any, None]:
        starts, key, rate = inputs
        segments = dblstm.take_segments(frames, positions, starts)
        return _step(model, *carry, segments, key, rate), None

    return jax.lax.scan(step, (variables, _ADAMW.init(variables)), (starts, keys, rates))[0][0]


@jax.jit(static_argnums=0)
def _apply(model: Any, variables: Any, features: Any, paddings: Any, targets: Any) -> Any:
    logits = model.apply(variables, features, paddings)
    return logits, dblstm.cross_entropy(logits, targets).sum(axis=1)


def _score(
    split: Split, frames: Frames, decoder: speech.WordDecoder, model: Any, variables: Any
) -> dict[str, np.ndarray]:
    """Recognizes whole recordings; returns each speaker's word "errors" and summed "loss"."""
    hypotheses, losses = [], []
    for features, paddings, targets in _pad_recordings(frames):
        logits, loss = _apply(model, variables, features, paddings, targets)
        hypotheses += decoder.decode(logits, paddings, beam=_BEAM)
        losses += loss.tolist()
    count = len(split.corpus.test)  # the last batch ends in empty rows
    return {
        "errors": split.count_errors(hypotheses[:count]).astype(int),
        "loss": split.sum_by_speaker(losses[:count]).round(1),
    }


def _pad_recordings(frames: Frames) -> list[tuple[np.ndarray, np.ndarray, np.ndarray]]:
    """Returns batches of features, paddings and targets, with a row for each recording."""
    lengths = np.bincount(frames.recordings)
    lengths = np.pad(lengths, (0, -len(lengths) % _RECORDINGS_AT_ONCE))
    is_real = np.arange(_LONGEST) < lengths[:, None]
    features = np.zeros((*is_real.shape, frames.features.shape[1]), np.float32)
    targets = np.full(is_real.shape, dblstm.NO_TARGET, np.int32)
    features[is_real], targets[is_real] = frames.features, frames.targets
    arrays = features, (~is_real).astype(np.float32), targets
    return list(zip(*(np.split(x, len(x) // _RECORDINGS_AT_ONCE) for x in arrays), strict=True))


def _count_frames(split: Split, frames: Frames) -> np.ndarray:
    """Returns each speaker's number of frames that have a target."""
    counts = np.bincount(frames.recordings, frames.targets != dblstm.NO_TARGET)
    return split.sum_by_speaker(counts).astype(int)


def _time_steps(models: dict[str, Any], starts: dict[str, Any], segments: Any) -> dict[str, float]:
    """Returns the median seconds of a training step, with learned and with fixed thresholds."""
    # CPU time ignores other processes, but says nothing of an accelerator's work.
    clock = time.perf_counter if mapped_runs.has_accelerator() else time.process_time
    # PACT is timed twice. This control shows what the clock makes of no difference.
    rows = {"PACT": "PACT", "BAC": "BAC", "PACT again": "PACT"}
    batch = segments, np.zeros(2, np.uint32)
    states = {row: _ADAMW.init(starts[row]) for row in rows.values()}
    seconds = {name: [] for name in rows}
    for turn in range(_TIMED_STEPS):
        for name in np.roll(list(rows), turn):  # interleaved, and none always comes first
            row, started = rows[name], clock()
            jax.block_until_ready(
                _step(models[row], starts[row], states[row], *batch, np.float32(0))
            )
            seconds[name].append(clock() - started)
    return {name: float(np.median(times)) for name, times in seconds.items()}
