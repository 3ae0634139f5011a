"""The explained classifier: an encoder's lower layers, fine-tuned but for token embeddings.

A fine-tuning is one program, and an accelerator maps several.
"""

import dataclasses
import functools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from ... import init_state, train_step
from ...core.training import TrainState
from ...language.hub import bert, minilm, text_packing
from ..mapped_runs import map_runs
from ..timing import time_step
from . import aspects

_CHECKPOINTS = 3
_MICROBATCH = 128  # texts; 512 at once would fill an H100 with RoBERTa-large's activations
_TIMED_ON_A_CPU = 8  # texts
# The rate is set at each step, so that all runs share one program.
_OPTIMIZER = optax.inject_hyperparams(optax.adamw)(0.0, b2=0.98)


@dataclasses.dataclass(frozen=True)
class Recipe:
    """The network and its fine-tuning."""

    encoder: str = minilm.FOLDER  # on the hub
    title: str = "MiniLM"
    layers: int = 2  # the lowest of the encoder; MiniLM has six
    epochs: int = 3
    batch: int = 16  # texts
    peak_rate: float = 3e-4


class Checkpoint(NamedTuple):
    """Weights on the way of a training."""

    params: Any
    summed_rate: float  # of the steps since the checkpoint before


class Trained(NamedTuple):
    """The result of a fine-tuning."""

    final: TrainState
    checkpoints: list[Checkpoint]  # equally spaced, up to the final weights


def load_pretrained(recipe: Recipe, seed: int) -> bert.PretrainedClassifier:
    """Loads an encoder's lowest layers under a new head."""
    model = bert.with_new_head(recipe.encoder, aspects.CLASSES, jax.random.key(seed))
    config = model.network.config
    upper = {f"layer_{number}" for number in range(recipe.layers, config.layers)}
    encoder = {name: x for name, x in model.params["encoder"].items() if name not in upper}
    network = model.network.clone(config=dataclasses.replace(config, layers=recipe.layers))
    return model._replace(network=network, params=model.params | {"encoder": encoder})


class Training:
    """Trains on a list of examples. Its parameters lack the token embeddings; `model` adds them."""

    def __init__(
        self,
        recipe: Recipe,
        pretrained: bert.PretrainedClassifier,
        examples: Sequence[aspects.Example],
    ):
        self._recipe, self._pretrained, self._num_texts = recipe, pretrained, len(examples)
        ids = pretrained.tokenizer.encode_ids([example.text for example in examples])
        one_each = [[row] for row in range(len(ids))]  # a row of a batch holds a single text
        inputs = text_packing.lay_out(pretrained.tokenizer, ids, one_each, aspects.LENGTH).rows
        labels = np.array([example.label for example in examples])
        self._data = jax.device_put((pretrained.params["encoder"]["tokens"], inputs, labels))

    def run(self, generators: Mapping[int, np.random.Generator]) -> Iterator[Trained]:
        """Fine-tunes under a new head for each seed, whose generator orders the texts."""
        recipe = self._recipe
        steps = np.arange(recipe.epochs * self._num_texts // recipe.batch)
        # The rate rises for a tenth of the steps, and then falls linearly.
        rates = recipe.peak_rate * np.interp(steps, [-1, len(steps) / 10, len(steps)], [0, 1, 0])
        periods = np.array_split(steps, _CHECKPOINTS)
        bounds = np.cumsum([0, *map(len, periods)])

        def prepare(seed: int) -> Any:
            epochs = [generators[seed].permutation(self._num_texts) for _ in range(recipe.epochs)]
            batches = np.concatenate(epochs).reshape(-1, recipe.batch)
            return _start(load_pretrained(recipe, seed), seed), batches, np.float32(rates), bounds

        for final, stacked in self._take_steps(map(prepare, generators)):
            checkpoints = [
                Checkpoint(jax.tree.map(lambda x, i=i: x[i], stacked), rates[period].sum())
                for i, period in enumerate(periods)
            ]
            yield Trained(final, checkpoints)

    def branch(self, state: TrainState, batches: np.ndarray, rate: float) -> Iterator[Any]:
        """Yields the weights after each run from a state; `batches` are ``[runs, steps, rows]``."""
        steps = batches.shape[1]
        rates, bounds = np.full(steps, rate, np.float32), np.array([0, steps])
        for final, _ in self._take_steps((state, rows, rates, bounds) for rows in batches):
            yield final.params

    def time_one_step(self) -> float:
        """Returns the seconds of a step on one device."""
        step = jax.jit(_make_step(self._pretrained.network, self._recipe.batch))
        state = _start(self._pretrained, 0)

        def prepare(rows: int) -> Any:
            return functools.partial(step, state, self.batch(np.zeros(rows, int)))

        return time_step(prepare, self._recipe.batch, _TIMED_ON_A_CPU)

    def batch(self, rows: np.ndarray) -> Any:
        """Returns the argument of `loss` for the examples with the indices `rows`."""
        return _take_rows(self._data, rows)

    def loss(self, params: Any, batch: Any) -> jax.Array:
        """Returns the mean cross-entropy."""
        return _loss(self._pretrained.network, params, batch)

    def model(self, params: Any) -> bert.PretrainedClassifier:
        """Returns the classifier of trained parameters."""
        return self._pretrained._replace(params=_with_tokens(params, self._data[0]))

    def _take_steps(self, runs: Iterator[Any]) -> Iterator[tuple[TrainState, Any]]:
        return map_runs(take_steps, runs, self._data, network=self._pretrained.network)


def take_steps(run: Any, data: Any, *, network: Any) -> tuple[TrainState, Any]:
    """Returns a run's last state, and its weights ``[periods, ...]`` after each period.

    Args:
        run: a state, the rows ``[steps, batch]``, the learning rates ``[steps]``, and the steps
            ``[periods + 1]`` that bound the periods.
        data: the token embeddings, and the inputs and labels of all texts.
        network: the classifier.
    """
    state, batches, rates, bounds = run
    take_step = _make_step(network, batch_size=batches.shape[1])

    def step(number: jax.Array, state: TrainState) -> TrainState:
        opt_state = optax.tree.set(state.opt_state, learning_rate=rates[number])
        return take_step(state._replace(opt_state=opt_state), _take_rows(data, batches[number]))

    def train_period(state: TrainState, first_and_stop: Any) -> tuple[TrainState, Any]:
        first, stop = first_and_stop
        state = jax.lax.fori_loop(first, stop, step, state)
        return state, state.params

    return jax.lax.scan(train_period, state, (bounds[:-1], bounds[1:]))


def _start(pretrained: bert.PretrainedClassifier, seed: int) -> TrainState:
    encoder = {name: x for name, x in pretrained.params["encoder"].items() if name != "tokens"}
    return init_state(pretrained.params | {"encoder": encoder}, _OPTIMIZER, jax.random.key(seed))


def _make_step(network: Any, batch_size: int) -> Any:
    def step(state: TrainState, batch: Any) -> TrainState:
        tokens, *rows = batch  # Only the rows are split into microbatches.

        def loss(params: Any, rows: Any, _: jax.Array) -> tuple[jax.Array, Any]:
            return _loss(network, params, (tokens, *rows)), {}

        num_parts = math.ceil(batch_size / _MICROBATCH)
        return train_step(loss, _OPTIMIZER, num_parts=num_parts)(state, rows)[0]

    return step


def _take_rows(data: Any, rows: Any) -> Any:
    tokens, *columns = data
    return tokens, *jax.tree.map(lambda x: x[rows], columns)


def _loss(network: Any, params: Any, batch: Any) -> jax.Array:
    tokens, inputs, labels = batch
    logits = network.apply({"params": _with_tokens(params, tokens)}, inputs)
    # A text's logits are those of its first token.
    return optax.softmax_cross_entropy_with_integer_labels(logits[:, 0], labels).mean()


def _with_tokens(params: Any, tokens: jax.Array) -> Any:
    return params | {"encoder": params["encoder"] | {"tokens": tokens}}
