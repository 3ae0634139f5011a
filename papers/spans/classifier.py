"""The classifier that is explained: MiniLM's lower layers, fine-tuned but for token embeddings."""

import dataclasses
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from ... import init_state, train_step
from ...core.training import TrainState
from ...language.hub import bert, minilm, text_packing
from . import aspects

BATCH_SIZE = 16
PEAK_RATE = 3e-4
_CHECKPOINTS = 3
_OPTIMIZER = optax.inject_hyperparams(optax.adamw)(PEAK_RATE, b2=0.98)


class Checkpoint(NamedTuple):
    """A state of the training."""

    state: TrainState
    summed_rate: float  # of the steps since the checkpoint before


def load_pretrained(layers: int, seed: int) -> bert.PretrainedClassifier:
    """Loads MiniLM's lowest layers under a new head."""
    model = bert.with_new_head(minilm.FOLDER, aspects.CLASSES, jax.random.key(seed))
    config = model.network.config
    upper = {f"layer_{number}" for number in range(layers, config.layers)}
    encoder = {name: x for name, x in model.params["encoder"].items() if name not in upper}
    network = model.network.clone(config=dataclasses.replace(config, layers=layers))
    return model._replace(network=network, params=model.params | {"encoder": encoder})


class Training:
    """Trains on a list of examples. Its parameters lack the token embeddings; `model` adds them."""

    def __init__(self, pretrained: bert.PretrainedClassifier, examples: Sequence[aspects.Example]):
        self._pretrained = pretrained
        self._tokens = jax.device_put(pretrained.params["encoder"]["tokens"])
        ids = pretrained.tokenizer.encode_ids([example.text for example in examples])
        one_each = [[row] for row in range(len(ids))]  # a row of a batch holds a single text
        self._inputs = text_packing.lay_out(
            pretrained.tokenizer, ids, one_each, aspects.LENGTH
        ).rows
        self._labels = np.array([example.label for example in examples])
        step = train_step(lambda params, batch, _: (self.loss(params, batch), {}), _OPTIMIZER)
        self._step = jax.jit(step)

    def run(self, epochs: int, generator: np.random.Generator, seed: int) -> list[Checkpoint]:
        """Fine-tunes under a new head; returns equally spaced checkpoints, up to the final one."""
        params = load_pretrained(self._pretrained.network.config.layers, seed).params
        encoder = {name: x for name, x in params["encoder"].items() if name != "tokens"}
        state = init_state(params | {"encoder": encoder}, _OPTIMIZER, jax.random.key(seed))

        order = np.concatenate([generator.permutation(len(self._labels)) for _ in range(epochs)])
        batches = order.reshape(-1, BATCH_SIZE)
        steps = np.arange(len(batches))
        # The rate rises for a tenth of the steps, and then falls linearly.
        rates = PEAK_RATE * np.interp(steps, [-1, len(steps) / 10, len(steps)], [0, 1, 0])
        checkpoints = []
        for period in np.array_split(steps, _CHECKPOINTS):
            for step in period:
                state = self.advance(state, batches[step], float(rates[step]))
            checkpoints.append(Checkpoint(state, rates[period].sum()))
        return checkpoints

    def advance(self, state: TrainState, rows: np.ndarray, rate: float) -> TrainState:
        """Takes one step on the examples with the indices `rows`."""
        hyperparams = state.opt_state.hyperparams | {"learning_rate": np.float32(rate)}
        state = state._replace(opt_state=state.opt_state._replace(hyperparams=hyperparams))
        return self._step(state, self.batch(rows))[0]

    def batch(self, rows: np.ndarray) -> Any:
        """Returns the argument of `loss` for the examples with the indices `rows`."""
        return self._tokens, {name: x[rows] for name, x in self._inputs.items()}, self._labels[rows]

    def loss(self, params: Any, batch: Any) -> jax.Array:
        """Returns the mean cross-entropy."""
        tokens, inputs, labels = batch
        logits = self._pretrained.network.apply({"params": _with_tokens(params, tokens)}, inputs)
        # A text's logits are those of its first token.
        return optax.softmax_cross_entropy_with_integer_labels(logits[:, 0], labels).mean()

    def model(self, params: Any) -> bert.PretrainedClassifier:
        """Returns the classifier of trained parameters."""
        return self._pretrained._replace(params=_with_tokens(params, self._tokens))


def _with_tokens(params: Any, tokens: jax.Array) -> Any:
    return params | {"encoder": params["encoder"] | {"tokens": tokens}}
