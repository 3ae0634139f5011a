"""Batches of few shapes, and the short training that all networks of these papers get."""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np
import optax

from ...core.training import init_state, train_step
from ...core.training.step import Loss
from ...speech.config.schedules import Knots

Batch = dict[str, Any]
ROWS = 16  # of a batch

_PADDINGS = {"features": "paddings", "labels": "label_paddings"}
# The rate is set at each step, so that all trainings of a network share one compiled program.
_OPTIMIZER = optax.chain(
    optax.clip_by_global_norm(5.0), optax.inject_hyperparams(optax.adamw)(0.0, b2=0.98)
)


class Buckets:
    """Sequences in groups of similar length, each padded to its longest.

    Args:
        columns: N arrays ``[length, ...]`` by name; the first column decides the groups.
        number: of groups. Each more of them saves padding, and costs a compilation.
    """

    def __init__(self, columns: Mapping[str, Sequence[np.ndarray]], number: int):
        lengths = [len(x) for x in next(iter(columns.values()))]
        # Equal shares of all frames, not of the rows: the longest rows waste the most.
        order = np.argsort(lengths, kind="stable")
        frames = np.cumsum(np.array(lengths)[order])
        ends = np.searchsorted(frames, frames[-1] * np.arange(1, number) / number)
        self._groups = [rows for rows in np.split(order, ends) if len(rows)]
        self._arrays = [pad(columns, rows) for rows in self._groups]

    def batches(self, chosen: np.ndarray, order: np.random.Generator | None = None) -> list[Batch]:
        """Returns one pass over the chosen rows, shuffled if there is a generator.

        A batch has the number of each row under "rows". A group's last one repeats rows.
        """
        batches = []
        for rows, arrays in zip(self._groups, self._arrays, strict=True):
            places = np.flatnonzero(np.isin(rows, chosen))
            places = places if order is None else order.permutation(places)
            # [batches, ROWS]; `resize` fills the last batch from the start.
            for batch in np.resize(places, (-(-len(places) // ROWS), ROWS)):
                batches.append({name: x[batch] for name, x in arrays.items()})
        return batches if order is None else [batches[i] for i in order.permutation(len(batches))]

    def epochs(self, chosen: np.ndarray, number: int, seed: int) -> tuple[Iterator[Batch], int]:
        """Returns shuffled batches of some passes, and how many they are."""
        order = np.random.default_rng(seed)
        batches = (batch for _ in range(number) for batch in self.batches(chosen, order))
        return batches, number * len(self.batches(chosen))

    def map(self, function: Callable[[Batch], Any], chosen: np.ndarray) -> list[Any]:
        """Applies a function to batches, and returns a pytree of results for each chosen row."""
        results = {}
        for batch in self.batches(chosen):
            outputs = jax.device_get(function(batch))
            for place, row in enumerate(batch["rows"]):
                results[row] = jax.tree.map(lambda x, place=place: x[place], outputs)
        return [results[row] for row in chosen]


def train(
    loss: Loss,
    variables: Any,
    batches: Iterator[Batch],
    num_steps: int,
    peak: float,
    seed: int,
    schedule: Knots = (),
) -> Any:
    """Trains by AdamW, and returns the variables.

    Without a `schedule`, the rate rises to its peak in a tenth of the steps and falls to zero.
    """
    steps, factors = [-1, num_steps / 10, num_steps], [0, 1, 0]
    if schedule:
        steps = [fraction * num_steps for fraction, _ in schedule]
        factors = [factor for _, factor in schedule]
    rates = peak * np.interp(range(num_steps), steps, factors)
    state = init_state(jax.device_put(variables), _OPTIMIZER, jax.random.key(seed))
    for rate, batch in zip(rates.astype(np.float32), batches, strict=True):
        state.opt_state[1].hyperparams["learning_rate"] = rate  # AdamW is second in the chain
        state, _ = jax.block_until_ready(_compile(loss)(state, batch))
    return state.params


def once_for_each_network(make_loss: Callable[[Any], Loss]) -> Callable[[Any], Loss]:
    """Gives equal networks the same loss function, whose step is then compiled only once."""
    return functools.cache(make_loss)


@functools.cache
def _compile(loss: Loss) -> Callable[..., Any]:
    return jax.jit(train_step(loss, _OPTIMIZER))


def pad(columns: Mapping[str, Sequence[np.ndarray]], rows: np.ndarray) -> Batch:
    """Pads some rows of all columns to arrays ``[rows, longest, ...]``, and adds their paddings."""
    arrays: Batch = {"rows": rows}
    for name, column in columns.items():
        lengths = np.array([len(column[row]) for row in rows])
        is_padded = np.arange(lengths.max())[None] >= lengths[:, None]
        values = np.concatenate([column[row] for row in rows])
        arrays[name] = np.zeros((*is_padded.shape, *values.shape[1:]), values.dtype)
        arrays[name][~is_padded] = values  # a mask fills row by row, in the order of `values`
        if name in _PADDINGS:
            arrays[_PADDINGS[name]] = is_padded.astype(np.float32)
    return arrays
