"""Table 1 of arXiv:2108.12074 on one split of the speakers: a DBLSTM in float and in 4 bits.

One float network is fine-tuned under each policy, and in float too, on the same batches.
"""

import dataclasses
import functools
import time
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
import optax

from ... import quantize, speech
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

BATCH = 32  # segments
_CALIBRATION_BATCH = 256  # segments, from which the clipping thresholds start
_HALVINGS = 5  # of the learning rate during fine-tuning; section 3.3 halves it too
_BEAM = 8.0  # on validation data, 2% more errors than the default of 14, in under half the time
_RECORDINGS_AT_ONCE = 16
_LONGEST = round(LONGEST_SECONDS / dblstm.FRAME_SECONDS)  # frames of a recording
_TIMED_STEPS = 15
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


def run_split(
    recipe: Recipe, data: AlignedSpeech, split: Split, seed: int, rates: Sequence[float]
) -> list[dict[str, Any]]:
    """Returns a result for each of the learning rates at which fine-tuning may start.

    It has each speaker's "words", and ``[row]["errors"]`` and ``[row]["loss"]`` of each speaker.
    """
    frames, scored = data.frames_of(split.train_indices), data.frames_of(split.test_indices)
    score = functools.partial(_score, split, scored, _decoder(data, split))
    models = _make_models(recipe, data.alignment.num_pdfs)
    features, targets = frames.draw_segments(np.random.default_rng(seed), _CALIBRATION_BATCH)
    sample = features, np.zeros(targets.shape, np.float32)

    in_float = _init(models["float"], jax.random.key(seed), *sample)
    knots = [0, recipe.steps / 10, recipe.steps], [0, recipe.peak_rate, 0]
    in_float = _train(
        models["float"], in_float, frames, np.interp(range(recipe.steps), *knots), seed
    )
    starts = {
        row: in_float if row == "float" else _calibrate(model, in_float, *sample)
        for row, model in models.items()
    }
    shared = {
        "words": split.count_words(),
        "frames": _count_frames(split, scored),
        NOT_RETRAINED: score(models["MAX"], starts["MAX"]),
    }

    steps = np.arange(recipe.fine_tuning_steps)
    decay = 0.5 ** (steps * (_HALVINGS + 1) // len(steps))
    results = []
    for rate in rates:
        scores = {
            row: score(model, _train(model, starts[row], frames, rate * decay, seed))
            for row, model in models.items()
        }
        results.append(shared | scores | {"seconds": _time_steps(models, starts, frames)})
    return results


@functools.cache  # JAX keeps what it has compiled for a model
def _make_models(recipe: Recipe, num_pdfs: int) -> dict[str, Any]:
    config = speech.AcousticModelConfig(recipe.layers, recipe.cells, recipe.cells, dropout=0.25)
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


def _train(model: Any, variables: Any, frames: Frames, rates: np.ndarray, seed: int) -> Any:
    """Takes a step at each rate; runs of equal length and seed get the same batches."""
    generator = np.random.default_rng([seed, len(rates)])
    keys = generator.integers(2**32, size=(len(rates), 2), dtype=np.uint32)
    state = _ADAMW.init(variables)
    for key, rate in zip(keys, rates.astype(np.float32), strict=True):
        segments = frames.draw_segments(generator, BATCH)
        variables, state = jax.block_until_ready(
            _step(model, variables, state, segments, key, rate)
        )
    return variables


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


def _time_steps(models: dict[str, Any], starts: dict[str, Any], frames: Frames) -> dict[str, float]:
    """Returns the median CPU seconds of a training step, with learned and with fixed thresholds."""
    # PACT is timed twice. This control shows what the clock makes of no difference.
    rows = {"PACT": "PACT", "BAC": "BAC", "PACT again": "PACT"}
    batch = frames.draw_segments(np.random.default_rng(0), BATCH), np.zeros(2, np.uint32)
    states = {row: _ADAMW.init(starts[row]) for row in rows.values()}
    seconds = {name: [] for name in rows}
    for turn in range(_TIMED_STEPS):
        for name in np.roll(list(rows), turn):  # interleaved, and none always comes first
            row, started = rows[name], time.process_time()
            jax.block_until_ready(
                _step(models[row], starts[row], states[row], *batch, np.float32(0))
            )
            seconds[name].append(time.process_time() - started)
    return {name: float(np.median(times)) for name, times in seconds.items()}
