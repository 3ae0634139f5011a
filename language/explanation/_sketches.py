"""Whitened sketches of the gradients of texts, token by token, without forming a gradient.

The gradient of a dense layer is G = sum_t a_t d_t^T over the tokens t of a text.  The activation
a_t is the layer's input, with a 1 appended for the bias; the delta d_t is the gradient of its
output.  K-FAC approximates the second moment of G by the Kronecker product of the factors
A = E[a a^T] and S = E[d d^T].  With random projections P and R of k columns, for which
E[P P^T] = (A + damping)^-1 and E[R R^T] = (S + damping)^-1, the sketch

    P^T G R = sum_t (P^T a_t) (R^T d_t)^T

has k x k numbers.  The inner product of two sketches is, in expectation, g^T H^-1 g' for their
gradients g and g' and K-FAC's matrix H.  A text costs a forward and half a backward pass, since no
gradient of the weights is computed.  Embeddings and layer norms are left out.

What is differentiated is the log odds of a class, log(p / (1 - p)).  The gradient of the loss is
-(1 - p) times that gradient, and so vanishes for texts that a fine-tuned classifier has memorized.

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

from ...core.jax_tools import varying
from ...core.jax_tools.accelerators import precise
from ..hub import bert, text_packing
from ..hub.bert import PretrainedClassifier
from . import _odds

# By the name of a dense layer, a pair of arrays for its input side and its output side: the
# activations and deltas (a, d), the Kronecker factors (A, S), or the projections (P, R).
LayerPairs = dict[str, tuple[Any, Any]]
Labels = Sequence[int] | np.ndarray  # the class of each text, or its signs, see `_odds`
_ALL = slice(None)


class Factors(NamedTuple):
    """The projected activations and deltas of one text of T tokens."""

    activations: np.ndarray  # [layers, T, k]: P^T a_t
    deltas: np.ndarray  # [layers, T, k]: R^T d_t
    log_odds: float  # of the text's label

    def sketch(self, tokens: slice = _ALL) -> np.ndarray:
        """Returns the sketches P^T G R of all layers, [layers * k * k]; or some tokens' terms."""
        return (self.activations[:, tokens].mT @ self.deltas[:, tokens]).ravel()

    def token_scores(self, query: np.ndarray) -> np.ndarray:
        """Splits the inner product of the sketch with a `query` sketch into its T tokens' terms."""
        layers, _, size = self.activations.shape
        return np.sum(self.activations @ query.reshape(layers, size, size) * self.deltas, (0, 2))


def fit_projections(
    model: PretrainedClassifier,
    texts: Sequence[np.ndarray],
    labels: Labels,
    *,
    size: int,
    damping: float,
) -> LayerPairs:
    """Estimates K-FAC's factors from a sample of texts, and draws projections that whiten them.

    Args:
        model: the classifier.
        texts: the token ids of each text of the sample.
        labels: the class of each text.
        size: k, the number of columns of a projection.
        damping: added to the diagonal of each factor, as a multiple of its mean eigenvalue.

    Returns:
        P [in + 1, size] and R [out, size] of each dense layer.
    """
    sums: Any = None  # of a a^T and of d d^T over all tokens, by layer
    for batch, signs in _batches_with_signs(model, texts, labels):
        signals, _ = find_signals(
            model.network, model.params, batch.rows, signs, model.is_exclusive
        )
        if sums is None:
            sums = jax.tree.map(lambda x: jnp.zeros((x.shape[1],) * 2, x.dtype), signals)
        sums = {layer: add_moments(sums[layer], pair) for layer, pair in signals.items()}
        jax.block_until_ready(sums)  # or the signals of many batches would wait in memory

    generator = np.random.default_rng(0)

    def draw_projection(factor: np.ndarray) -> np.ndarray:
        # With factor + damping = L L^T and E[Z Z^T] = I, L^-T Z has the second moment (L L^T)^-1.
        mean_eigenvalue = np.trace(factor) / len(factor) or 1.0
        damped = factor + damping * mean_eigenvalue * np.eye(len(factor))
        lower = scipy.linalg.cholesky(damped, lower=True)
        gaussian = generator.standard_normal((len(factor), size)) / size**0.5
        return scipy.linalg.solve_triangular(lower.T, gaussian).astype(np.float32)

    projections = {}
    for layer in sorted(sums):
        activation_sum, delta_sum = (np.asarray(x, np.float64) for x in sums.pop(layer))
        check_finite(model, np.trace(activation_sum) + np.trace(delta_sum))
        # A is a mean over tokens, which the 1 of the bias has counted; S is a mean over texts.
        num_tokens = max(activation_sum[-1, -1], 1)
        projections[layer] = (
            draw_projection(activation_sum / num_tokens),
            draw_projection(delta_sum / len(texts)),
        )
    return projections


def check_finite(model: PretrainedClassifier, values: np.ndarray) -> None:
    """Raises FloatingPointError unless `values`, which stem from gradients, are all finite."""
    if not np.isfinite(values).all():
        raise FloatingPointError(f"{model.name}: has gradients that are not finite.")


def factorize(
    model: PretrainedClassifier,
    projections: LayerPairs,
    texts: Sequence[np.ndarray],
    labels: Labels,
) -> Iterator[tuple[int, Factors]]:
    """Yields the index in `texts` and the `Factors` of each text, in the order of their batches."""
    for batch, signs in _batches_with_signs(model, texts, labels):
        activations, deltas, log_odds = jax.device_get(
            project_gradients(
                model.network, model.params, batch.rows, signs, model.is_exclusive, projections
            )
        )
        for index, tokens in zip(batch.texts, batch.places, strict=True):
            yield index, Factors(activations[:, tokens], deltas[:, tokens], log_odds[tokens.start])


def _batches_with_signs(
    model: PretrainedClassifier, texts: Sequence[np.ndarray], labels: Labels
) -> Iterator[tuple[text_packing.Packed, np.ndarray]]:
    """Yields each batch, and the signs of its texts at their first tokens, [tokens, classes]."""
    signs = _odds.as_signs(labels, len(model.classes))
    for batch in bert.make_batches(model, texts):
        by_token = np.zeros((batch.rows["ids"].size, signs.shape[1]), signs.dtype)
        by_token[batch.firsts] = signs[batch.texts]
        yield batch, by_token


@jax.jit(static_argnums=(0, 4))
def find_signals(
    network: Any, params: Any, rows: Mapping[str, Any], signs: jax.Array, is_exclusive: bool
) -> tuple[LayerPairs, jax.Array]:
    """Runs the forward and the backward pass of a batch of packed texts.

    Returns:
        The activations [tokens, in + 1] and deltas [tokens, out] of each dense layer; and log odds
        [tokens], which hold the log odds of a text's label at its first token.
    """
    num_tokens = len(signs)

    def summed_log_odds(taps: Any) -> tuple[jax.Array, Any]:
        logits, inputs = bert.apply_tapped(network, params, rows, taps)
        log_odds = _odds.log_odds(logits.reshape(signs.shape), signs, is_exclusive=is_exclusive)
        # Texts do not attend to each other, so the gradient of the sum gives each its own deltas.
        return jnp.sum(log_odds, where=jnp.any(signs, axis=1)), (inputs, log_odds)

    # A tap is a zero that is added to the output of a layer: its gradient is the layer's delta.
    sizes = bert.count_outputs(network, params)
    taps = {layer: jnp.zeros((*rows["ids"].shape, size), "f4") for layer, size in sizes.items()}
    taps = varying.like_result(summed_log_odds, taps)
    deltas, (inputs, log_odds) = jax.grad(summed_log_odds, has_aux=True)(taps)

    signals = {}
    for layer, x in inputs.items():
        activations = jnp.pad(x.reshape(num_tokens, -1), ((0, 0), (0, 1)), constant_values=1)
        signals[layer] = activations, deltas[layer].reshape(num_tokens, -1)
    return signals, log_odds


@jax.jit(donate_argnums=0)
@precise
def add_moments(sums: tuple[Any, Any], signals: tuple[Any, Any]) -> tuple[Any, Any]:
    """Adds a a^T and d d^T of a batch's tokens to the two sums of one layer."""
    activations, deltas = signals
    # Tokens without a gradient, such as padding, are no part of G and must not count in A.
    activations = jnp.where(jnp.any(deltas, 1, keepdims=True), activations, 0)
    # The barrier makes XLA store the transposes: products that sum along rows are the fastest.
    transposed = jax.lax.optimization_barrier((activations.T, deltas.T))
    return sums[0] + transposed[0] @ activations, sums[1] + transposed[1] @ deltas


@jax.jit(static_argnums=(0, 4))
def project_gradients(
    network: Any,
    params: Any,
    rows: Mapping[str, Any],
    signs: jax.Array,
    is_exclusive: bool,
    projections: LayerPairs,
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Returns P^T a_t and R^T d_t, both [layers, tokens, k], and a batch's log odds [tokens]."""
    signals, log_odds = find_signals(network, params, rows, signs, is_exclusive)
    projected = jax.tree.map(precise(jnp.matmul), signals, projections)
    activations, deltas = zip(*projected.values(), strict=True)
    return jnp.stack(activations), jnp.stack(deltas), log_odds
