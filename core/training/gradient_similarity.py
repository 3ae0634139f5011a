"""Similarity of the learners' gradients, on which ScaleCom relies.

ScaleCom sends all learners' u = residual + gradient at the elements that the leader would choose.
That is near the best choice, the largest elements of the mean of u, where learners are alike:

    hamming_distance    d / 2k, the share of the leader's k elements that are not among the k
                        largest of the mean: 0 for equal learners, 1 for nothing in common
    residual_cosine     mean cosine between the residuals of two learners
    residual_ratio      ||residual|| / ||gradient||: how many steps' worth has not been sent

A small distance alone is no proof of health: where residuals have grown far beyond the gradients,
learners agree on what is stale.  Read it beside the residual's ratio.

References:
    C.-Y. Chen et al., "ScaleCom: Scalable Sparsified Gradient Compression for
        Communication-Efficient Distributed Training", 2020, arXiv:2104.11125.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from ..gradient_compression.error_feedback import ErrorFeedbackState
from ..gradient_compression.selection import CHUNKWISE, Selection
from ..jax_tools.trees import find
from ..replicas import collectives
from .diagnostics import Diagnostics, periodic


def hamming_distance(
    arrays: Any,
    rate: float,
    step: jax.Array,
    *,
    selection: Selection = CHUNKWISE,
    axis_name: str = "learner",
) -> jax.Array:
    """Share of the leader's elements that are not among the largest of the mean, d / 2k.

    Args:
        arrays: pytree of one learner's u.
        rate: elements for each element chosen, above 1.
        step: [] int: the learner ``step mod n`` leads.
        selection: how elements are chosen, of the leader's u and of the mean alike.
        axis_name: the axis of learners.

    Returns:
        [] float32 in 0 ... 1, over all arrays together, the same on all learners.
    """
    leads = jax.lax.axis_index(axis_name) == step % jax.lax.axis_size(axis_name)

    def count_missed(x):
        mean = jax.lax.pmean(x, axis_name)
        chosen, best = (
            selection.locate(selection.choose(y, rate), x.size, rate) for y in (x, mean)
        )
        mask = jnp.zeros(x.size, bool).at[best].set(True)
        return jnp.sum(~mask[chosen]), len(chosen)

    counts = [count_missed(x) for x in jax.tree.leaves(arrays)]
    missed = jnp.where(leads, sum(missed for missed, _ in counts), 0)
    return jax.lax.psum(missed, axis_name) / sum(count for _, count in counts)


def residual_cosine(residual: Any, axis_name: str = "learner") -> jax.Array:
    """Mean cosine between the residuals of two different learners.

    Returns:
        [] float32 in -1 ... 1; 0 as long as residuals are zero.
    """
    n = jax.lax.axis_size(axis_name)
    norm = jnp.maximum(optax.tree.norm(residual), jnp.finfo(jnp.float32).tiny)
    # |sum of unit vectors|^2 holds all cosines, those of learners with themselves included.
    units = optax.tree.scale(1.0 / norm, residual)
    total = optax.tree.norm(jax.lax.psum(units, axis_name), squared=True)
    self_cosines = jax.lax.psum(optax.tree.norm(units, squared=True), axis_name)
    return (total - self_cosines) / (n * (n - 1))


def diagnose(
    rate: float, *, every: int = 1, selection: Selection = CHUNKWISE, axis_name: str = "learner"
) -> Diagnostics:
    """Builds the `diagnostics` of `training.train_step` for an optimizer with error feedback.

    A measured step adds three dense all-reduces and two selections, other steps nothing.

    Args:
        rate: elements for each element chosen, in `hamming_distance`.
        every: number of steps from one measurement to the next, see `diagnostics.periodic`.
        selection: see `hamming_distance`.
        axis_name: the axis of at least two learners.

    Returns:
        A function that returns the metrics "hamming_distance", "residual_cosine" and
        "residual_ratio", of the arrays that are compressed.

    Example:
        >>> from gossamer.core.training.gradient_similarity import diagnose
        >>> loss = lambda weights, batch, key: (jnp.mean((batch @ weights - 1) ** 2), {})
        >>> optimizer = optax.chain(gossamer.scalecom(100), optax.sgd(0.1))
        >>> measure = diagnose(100, every=20)
        >>> step = gossamer.train_step(loss, optimizer, axis_name="learner", diagnostics=measure)
    """

    def measure(state, batch, key, gradients):
        del batch, key
        feedback = find_state(state.opt_state)
        residual = jax.tree.leaves(feedback.residual)
        kept = _compressed(gradients, feedback.residual)
        sums = optax.tree.add(residual, kept)
        step = collectives.share_step(feedback.step, axis_name)
        return {
            "hamming_distance": hamming_distance(
                sums, rate, step, selection=selection, axis_name=axis_name
            ),
            "residual_cosine": residual_cosine(residual, axis_name),
            "residual_ratio": optax.tree.norm(residual) / optax.tree.norm(kept),
        }

    return periodic(measure, every, axis_name)


def _compressed(gradients: Any, residual: Any) -> list[jax.Array]:
    """The gradients that have residuals, in their dtypes."""
    if isinstance(residual, jax.Array):  # under ``optax.flatten``
        gradients = jnp.concatenate([g.reshape(-1) for g in jax.tree.leaves(gradients)])
        gradients = gradients.reshape(residual.shape)
    leaves, tree = jax.tree.flatten(gradients)
    return [
        g.astype(m.dtype)
        for g, m in zip(leaves, tree.flatten_up_to(residual), strict=True)
        if not isinstance(m, optax.MaskedNode)
    ]


def find_state(opt_state: optax.OptState) -> ErrorFeedbackState:
    """The state of the first error-feedback transform in a chain."""
    for state in find(opt_state, ErrorFeedbackState):
        return state
    raise ValueError("`optimizer` must have a link with error feedback, such as scalecom.")
