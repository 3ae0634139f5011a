"""TracIn over checkpoints, and TracInF over variants of the final parameters.

    tracin[q, n]   = sum_c eta_c <g_q(theta_c), g_n(theta_c)>
    tracin_f[q, n] = (1 / M) sum_m <g_q(theta_m), g_n(theta_m)>

TracIn adds up what each example did for a query while the model was trained; its checkpoints are
correlated, and the early ones explain a model that is no longer there.  TracInF looks at parameters
theta_m = theta_F + d_m close to the final optimum instead, so that what it explains is the final
model.  `variants` makes the d_m: as the authors' patent does, or in two ways of our own.

References:
    G. Pruthi et al., "Estimating Training Data Influence by Tracing Gradient Descent", 2020,
        arXiv:2002.08484.
    W. Zhang et al., "On Sample Based Explanation Methods for NLP: Efficiency, Faithfulness, and
        Semantic Evaluation", 2021, arXiv:2106.04753.
"""

import dataclasses
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from .blocks import Blocks
from .directional import Engine, Loss
from .gradient_similarity import gradient_dot


def tracin(
    loss: Loss,
    checkpoints: Iterable[Any],
    train: Any,
    queries: Any,
    *,
    weights: Sequence[float] | None = None,
    query_loss: Loss | None = None,
    engine: Engine = "auto",
    blocks: Blocks | None = None,
) -> np.ndarray:
    """TracIn: the inner products of gradients, summed over the checkpoints of a training.

    Args:
        loss: ``loss(params, example) -> scalar`` of one training example, pure.
        checkpoints: parameters; an iterator is read one at a time.
        train: training examples, pytree with a leading axis [N, ...].
        queries: what is to be explained, pytree with a leading axis [Q, ...].
        weights: the learning rate at each checkpoint; 1 by default.
        query_loss: the quantity of a query that is explained, which training would lower; `loss` by
            default.
        engine: "forward" takes a Jacobian-vector product for each query, "gradient" forms the
            gradients of a block of examples; "auto" takes the first for up to three queries.
        blocks: block size, devices, journal (a folder for each checkpoint in it), progress.

    Returns:
        [Q, N] scores; a positive one supports the query.

    Raises:
        FloatingPointError: if a score is not finite.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> queries = {"x": jnp.array([[1.0, 1.0]]), "y": jnp.array([3.0])}
        >>> checkpoints = [jnp.zeros(2), jnp.array([0.5, 1.0])]
        >>> attribution.tracin(loss, checkpoints, train, queries, weights=[0.5, 0.25]).tolist()
        [[1.6875, 3.375]]
    """
    total, number = None, 0
    for number, params in enumerate(checkpoints, start=1):
        if weights is not None and number > len(weights):
            break
        inner = blocks
        if blocks is not None and blocks.journal is not None:
            inner = dataclasses.replace(blocks, journal=Path(blocks.journal) / f"{number:04d}")
        scores = gradient_dot(
            loss, params, train, queries, query_loss=query_loss, engine=engine, blocks=inner
        )
        scores = scores * (1.0 if weights is None else weights[number - 1])
        total = scores if total is None else total + scores
    if total is None:
        raise ValueError("`checkpoints` must hold at least one set of parameters, got none.")
    if weights is not None and number != len(weights):
        raise ValueError(
            f"`weights` must be one for each checkpoint, got {len(weights)} for "
            f"{'more' if number > len(weights) else number}."
        )
    return total


def tracin_f(
    loss: Loss,
    variants: Sequence[Any],
    train: Any,
    queries: Any,
    *,
    query_loss: Loss | None = None,
    engine: Engine = "auto",
    blocks: Blocks | None = None,
) -> np.ndarray:
    """TracInF: the inner products of gradients, averaged over variants of the final parameters.

    Unlike `tracin` it needs no checkpoints, and explains the final model alone.

    Args:
        loss: ``loss(params, example) -> scalar`` of one training example, pure.
        variants: sets of parameters near the final ones, for instance from `noisy_variants`.
        train: training examples, pytree with a leading axis [N, ...].
        queries: what is to be explained, pytree with a leading axis [Q, ...].
        query_loss: the quantity of a query that is explained, which training would lower; `loss` by
            default.
        engine: "forward" takes a Jacobian-vector product for each query, "gradient" forms the
            gradients of a block of examples; "auto" takes the first for up to three queries.
        blocks: block size, devices, journal, progress.

    Returns:
        [Q, N] scores; a positive one supports the query.

    Raises:
        FloatingPointError: if a score is not finite.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> queries = {"x": jnp.array([[1.0, 1.0]]), "y": jnp.array([3.0])}
        >>> variants = attribution.noisy_variants(jnp.array([0.5, 1.0]), jax.random.key(0))
        >>> attribution.tracin_f(loss, variants, train, queries).shape
        (1, 2)
    """
    return tracin(
        loss,
        variants,
        train,
        queries,
        weights=[1 / max(1, len(variants))] * len(variants),
        query_loss=query_loss,
        engine=engine,
        blocks=blocks,
    )
