"""Whitened sketches of the gradients of texts, token by token, without forming a gradient.

The gradient of a dense layer is G = sum_t a_t d_t^T over the tokens of a text, with the inputs a_t
(and a 1 for the bias) and the gradients d_t of the outputs.  K-FAC takes its second moment for the
Kronecker product of A = E[a a^T] and S = E[d d^T].  With random P and R of k columns, for which
E[P P^T] = (A + damping)^-1 and E[R R^T] = (S + damping)^-1, the sketch

    P^T G R = sum_t (P^T a_t) (R^T d_t)^T

has k x k numbers, and products of sketches are on average those of gradients under the inverse of
K-FAC.  A text costs a forward and half a backward pass.  Embeddings and norms are left out.

The gradients are those of the log odds of a class, log p / (1 - p).  That of the loss is -(1 - p)
times it, and so vanishes for the texts that a fine-tuned classifier knows by heart.

References:
    J. Martens, R. Grosse, "Optimizing Neural Networks with Kronecker-factored Approximate
        Curvature", 2015, arXiv:1503.05671.
    S. K. Choe et al., "What is Your Data Worth to GPT? LLM-Scale Data Valuation with Influence
        Functions", 2024, arXiv:2405.13954 (projections of the two factors).
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import scipy.linalg

from ...core.accelerators import precise
from ...core.trees import join, named_leaves, nest
from ..hub import text_packing
from ..hub.bert import PretrainedClassifier
from ..networks import FirstTokenClassifier

Sides = dict[str, tuple[Any, Any]]  # by dense layer: something of its inputs, and of its outputs


class Factors(NamedTuple):
    """The projected signals of one text."""

    inputs: np.ndarray  # [layers, T, k]
    deltas: np.ndarray  # [layers, T, k]
    odds: float  # log odds of its label

    def sketch(self) -> np.ndarray:
        """[layers * k * k]."""
        return (self.inputs.mT @ self.deltas).ravel()

    def shares(self, vector: np.ndarray) -> np.ndarray:
        """What each token adds to the product of the sketch with a vector, [T]."""
        layers, _, size = self.inputs.shape
        return np.sum(self.inputs @ vector.reshape(layers, size, size) * self.deltas, (0, 2))


def fit_projections(
    model: PretrainedClassifier,
    texts: Sequence[np.ndarray],
    labels: Sequence[int],
    *,
    size: int,
    damping: float,
) -> Sides:
    """P [in + 1, size] and R [out, size] of each layer; `damping` is in mean eigenvalues."""
    total: Any = None
    for batch in text_packing.pack(model.tokenizer, texts):
        signals, _ = _signals(model.network, model.params, batch.rows, _targets(batch, labels))
        if total is None:
            total = jax.tree.map(lambda x: jnp.zeros((x.shape[1],) * 2, x.dtype), signals)
        total = jax.block_until_ready({k: _add_moments(total[k], x) for k, x in signals.items()})
    generator, found = np.random.default_rng(0), {}

    def whiten(moment: np.ndarray) -> np.ndarray:
        typical = np.trace(moment) / len(moment) or 1.0
        lower = scipy.linalg.cholesky(moment + damping * typical * np.eye(len(moment)), lower=True)
        drawn = generator.standard_normal((len(moment), size)) / size**0.5
        return scipy.linalg.solve_triangular(lower.T, drawn).astype(np.float32)

    for name in sorted(total):
        inputs, deltas = (np.asarray(x, np.float64) for x in total.pop(name))
        if not np.isfinite(np.trace(inputs) + np.trace(deltas)):
            raise FloatingPointError(f"{model.name}: has gradients that are not finite.")
        found[name] = whiten(inputs / max(inputs[-1, -1], 1)), whiten(deltas / len(texts))
    return found


def factorize(
    model: PretrainedClassifier,
    projections: Sides,
    texts: Sequence[np.ndarray],
    labels: Sequence[int],
) -> Iterator[tuple[int, Factors]]:
    """The place and the factors of each text, the longest first."""
    for batch in text_packing.pack(model.tokenizer, texts):
        targets = _targets(batch, labels)
        inputs, deltas, odds = jax.device_get(
            _project(model.network, model.params, batch.rows, targets, projections)
        )
        for number, place in zip(batch.texts, batch.places, strict=True):
            yield number, Factors(inputs[:, place], deltas[:, place], odds[place.start])


def _targets(batch: text_packing.Packed, labels: Sequence[int]) -> np.ndarray:
    """The label of each text at its first token, and -1 elsewhere; [tokens]."""
    targets = np.full(batch.rows["ids"].size, -1, np.int32)
    targets[batch.firsts] = [labels[number] for number in batch.texts]
    return targets


@jax.jit(static_argnums=0)
def _signals(
    network: FirstTokenClassifier, params: Any, rows: Mapping[str, Any], targets: jax.Array
) -> tuple[Sides, jax.Array]:
    """The a [tokens, in + 1] and d [tokens, out] of each layer, and the log odds [tokens]."""

    def total_odds(taps: Any) -> tuple[jax.Array, Any]:
        logits, sown = network.apply({"params": params, "taps": taps}, rows, mutable=["inputs"])
        logits = jnp.reshape(logits, (len(targets), -1))
        is_label = jax.nn.one_hot(jnp.maximum(targets, 0), logits.shape[1], dtype=bool)
        odds = jnp.sum(logits, 1, where=is_label) - jax.nn.logsumexp(logits, 1, where=~is_label)
        return jnp.sum(odds, where=targets >= 0), (sown["inputs"], odds)

    taps = {
        name.removesuffix("kernel") + "y": jnp.zeros((*rows["ids"].shape, x.shape[1]), x.dtype)
        for name, x in named_leaves(params)
        if name.endswith("kernel")
    }
    deltas, (inputs, odds) = jax.grad(total_odds, has_aux=True)(nest(taps))
    deltas, found = dict(named_leaves(deltas)), {}
    for path, x in jax.tree.leaves_with_path(inputs):
        x = jnp.pad(x.reshape(len(targets), -1), ((0, 0), (0, 1)), constant_values=1)
        found[join(path[:-2])] = x, deltas[f"{join(path[:-2])}/y"].reshape(len(targets), -1)
    return found, odds


@jax.jit(donate_argnums=0)
@precise
def _add_moments(total: tuple[Any, Any], signals: tuple[Any, Any]) -> tuple[Any, Any]:
    inputs, deltas = signals
    inputs = jnp.where(jnp.any(deltas, 1, keepdims=True), inputs, 0)  # as of padding: no gradient
    columns = jax.lax.optimization_barrier((inputs.T, deltas.T))  # sums along rows are the fastest
    return total[0] + columns[0] @ inputs, total[1] + columns[1] @ deltas


@jax.jit(static_argnums=0)
def _project(
    network: FirstTokenClassifier,
    params: Any,
    rows: Mapping[str, Any],
    targets: jax.Array,
    projections: Sides,
) -> tuple[jax.Array, jax.Array, jax.Array]:
    signals, odds = _signals(network, params, rows, targets)
    projected = jax.tree.map(precise(jnp.matmul), signals, projections)
    inputs, deltas = zip(*projected.values(), strict=True)
    return jnp.stack(inputs), jnp.stack(deltas), odds
