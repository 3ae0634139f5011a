"""Many short fine-tunings of one encoder: packed texts, no dropout, fixed embeddings of tokens."""

import collections
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np
import optax

from ...core.training import loop
from ...language.hub import bert, text_packing
from ...language.texts import data

BATCH, WIDTH = 16, 96  # texts of a step, tokens of a row


class Trainer:
    """Trains from the same weights, on subsets of texts in the same order."""

    def __init__(
        self, name: str, classes: Sequence[str], train: list[data.Text], passes: int, peak: float
    ):
        start = bert.with_new_head(name, classes, jax.random.key(0))
        self._start = start._replace(tokenizer=start.tokenizer.cut_to(WIDTH))
        self._labels, self._passes, self._peak = [x.label for x in train], passes, peak
        self._ids = self._start.tokenizer.encode_ids([x.text for x in train])
        self._optimizer = optax.inject_hyperparams(optax.adamw)(peak, b2=0.98, weight_decay=0.01)
        self._step = jax.jit(loop.train_step(self._loss, self._optimizer), donate_argnums=0)

    def train(self, subset: np.ndarray) -> bert.PretrainedClassifier:
        """The classifier after training on the texts marked by 1."""
        return collections.deque(self._steps(subset), 1).pop()

    def _steps(self, subset: np.ndarray) -> Iterator[bert.PretrainedClassifier]:
        """The classifier after each step, valid until the next."""
        generator = np.random.default_rng(0)
        order = np.concatenate([generator.permutation(len(subset)) for _ in range(self._passes)])
        order = order[subset[order] > 0]
        batches = order[: len(order) // BATCH * BATCH].reshape(-1, BATCH)
        rates = np.interp(range(len(batches)), [-1, len(batches) / 10, len(batches)], [0, 1, 0])
        params = jax.tree.map(np.array, self._start.params)
        tokens = jax.device_put(params["encoder"].pop("tokens"))
        state = loop.init_state(params, self._optimizer, jax.random.key(0))
        for step, rate in enumerate(rates):
            state.opt_state.hyperparams["learning_rate"] = np.float32(rate * self._peak)
            batch = self._pack(batches[step].tolist())
            targets = np.full(batch.rows["ids"].size, -1, np.int32)  # a label at each first token
            targets[batch.firsts] = [self._labels[number] for number in batch.texts]
            state, _ = self._step(state, (tokens, batch.rows, targets))
            yield self._start._replace(params=_with_tokens(state.params, tokens))

    def _pack(self, numbers: list[int]) -> text_packing.Packed:
        rows: list[list[int]] = []
        for number in sorted(numbers, key=lambda x: -len(self._ids[x])):
            fitting = (x for x in rows if sum(len(self._ids[i]) for i in (*x, number)) <= WIDTH)
            if (row := next(fitting, None)) is None:
                rows.append(row := [])
            row.append(number)
        return text_packing.lay_out(self._start.tokenizer, self._ids, rows, WIDTH)

    def _loss(self, params: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        del key
        tokens, rows, targets = batch
        logits = bert.apply_rows(self._start.network, _with_tokens(params, tokens), rows)
        wanted = jax.nn.one_hot(targets, logits.shape[-1])
        return optax.softmax_cross_entropy(logits.reshape(wanted.shape), wanted).sum() / BATCH, {}


def _with_tokens(params: Any, tokens: jax.Array) -> Any:
    return params | {"encoder": params["encoder"] | {"tokens": tokens}}
