"""TracIn: what each example did for a query while the model was trained.

    tracin[q, n] = sum_c eta_c <g_q(theta_c), g_n(theta_c)>

over the checkpoints theta_c, with their learning rates eta_c. TracInF, in `tracinf`, needs only the
final parameters.

References:
    G. Pruthi et al., "Estimating Training Data Influence by Tracing Gradient Descent", 2020,
        arXiv:2002.08484.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from .blocks import Blocks, with_subjournal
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
        inner = with_subjournal(blocks, number)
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
