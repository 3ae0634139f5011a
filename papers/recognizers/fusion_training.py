"""How the networks of the study of fusion train: their losses, and a run as one program.

The training data lies on the device. A run gets the *draws* of all its steps beforehand: the
numbers of each batch's recordings, or the places in a text where its lines start.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from ... import speech
from ..mapped_runs import map_runs

Variables = dict[str, Any]
Inputs = tuple[Any, ...]  # of a network: a batch of labels, after frames and paddings for the RNN-T
Loss = Callable[[Variables, Any, Inputs, Any], jax.Array]

CTC_WEIGHT = 0.3  # of the auxiliary loss, as in `gossamer train transducer`
BAND = 8  # label prefixes per frame; the whole lattice of 16 s would take most of a step's time
LINE = 80  # characters of a row of text

_ADAM = optax.chain(optax.clip_by_global_norm(5.0), optax.scale_by_adam(b2=0.98))


class Recordings(NamedTuple):
    """What the frozen encoder makes of some recordings, all padded to one shape."""

    frames: Any  # [recordings, time, size] float16
    paddings: Any  # [recordings, time]
    labels: Any  # [recordings, U]

    @classmethod
    def of(cls, batch: dict[str, Any]) -> "Recordings":
        """Returns the recordings of one of `speech.batches`."""
        return cls(batch["frames"], batch["frame_paddings"], batch["labels"])

    @classmethod
    def collect(cls, batches: Iterable[dict[str, Any]]) -> "Recordings":
        """Joins an epoch of `speech.batches` of one shape, in the order of their split."""
        by_index = {}
        for batch in batches:
            rows = zip(*cls.of(batch), strict=True)
            by_index.update(zip(batch["index"].tolist(), rows, strict=True))
        columns = zip(*(by_index[index] for index in range(len(by_index))), strict=True)
        return cls(*map(np.stack, columns))

    def take(self, indices: Any) -> Inputs:
        """Returns the inputs of the recordings ``[batch]``."""
        return Recordings(*(column[indices] for column in self)).as_inputs()

    def as_inputs(self) -> Inputs:
        """Returns the inputs of all the recordings."""
        return self.frames.astype(np.float32), self.paddings, self.labels


class Text(NamedTuple):
    """A text whose end joins its beginning."""

    labels: Any  # [characters]

    def draw_starts(self, steps: int, lines: int, seed: int) -> np.ndarray:
        """Returns random starts ``[steps, lines]``, which ignore the ends of sentences."""
        return np.random.default_rng(seed).integers(len(self.labels), size=(steps, lines))

    def take(self, starts: Any) -> Inputs:
        """Returns the inputs of the lines that begin at `starts` ``[lines]``."""
        return (self.labels.take(starts[:, None] + np.arange(LINE)[None], mode="wrap"),)


class Run(NamedTuple):
    """What differs between the runs that are trained together."""

    start: Variables
    draws: np.ndarray  # [steps or more, batch]
    seed: int  # of the dropout


class Schedule(NamedTuple):
    """A learning rate that rises for a tenth of the steps, and then falls to 0."""

    peak_rate: float
    steps: int
    most_steps: int  # Rates and draws are padded to it, so that all lengths share one compilation.


def language_model_loss(variables: Variables, model: Any, inputs: Inputs, key: Any) -> jax.Array:
    """Returns the cross entropy per character; no key, no dropout."""
    (labels,) = inputs
    rngs = None if key is None else {"dropout": key}
    logits = model.apply(variables, labels, deterministic=key is None, rngs=rngs)[:, :-1]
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
    loss: Loss, model: Any, data: Recordings | Text, runs: Iterable[Run], schedule: Schedule
) -> Iterator[Variables]:
    """Trains with Adam, and yields the variables of each run."""
    peak_rate, steps, most_steps = schedule
    rates = np.interp(range(most_steps), [-1, steps / 10, steps], [0, peak_rate, 0])
    shared = data, np.float32(rates), np.int32(steps)

    def prepare(run: Run) -> Any:
        draws = np.resize(np.int32(run.draws), (most_steps, run.draws.shape[1]))
        return run.start, draws, jax.random.key(run.seed)

    return map_runs(take_steps, map(prepare, runs), shared, loss=loss, model=model)


def take_steps(run: Any, shared: Any, *, loss: Loss, model: Any) -> Variables:
    """Returns a run's variables after its steps; `train` prepares the arguments."""
    start, draws, key = run
    data, rates, steps = shared

    def step(number: jax.Array, carry: tuple[Variables, Any]) -> tuple[Variables, Any]:
        variables, state = carry
        inputs, dropout_key = data.take(draws[number]), jax.random.fold_in(key, number)
        updates, state = _ADAM.update(jax.grad(loss)(variables, model, inputs, dropout_key), state)
        return optax.tree.add_scale(variables, -rates[number], updates), state

    return jax.lax.fori_loop(0, steps, step, (start, _ADAM.init(start)))[0]
