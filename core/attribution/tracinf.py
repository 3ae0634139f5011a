"""TracInF: the influence of training examples on the final model, without a Hessian.

With the gradients g_q of a query's loss and g_n of a training example's,

    tracin_f[q, n] = (1 / M) sum_m <g_q(theta_m), g_n(theta_m)>
    theta_m        = theta_F - step_size * grad L(theta_F, batch_m)

Each of the M variants theta_m is one gradient step away from the final parameters theta_F. TracIn
(`checkpoints`) sums over checkpoints instead, of which the early ones explain a model that is no
longer there. TracIn++ is TracInF of the change in the loss when a span of a text is masked; see
`gossamer.language.score_spans`. The module `variants` has two other ways to make the theta_m.

References:
    W. Zhang et al., "On Sample Based Explanation Methods for NLP: Efficiency, Faithfulness, and
        Semantic Evaluation", 2021, arXiv:2106.04753.
    US 12,423,614, the authors' patent, for the variants (see NOTICE).
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import numpy as np
import optax

from ..jax_tools import varying
from .blocks import Blocks, with_subjournal
from .directional import Engine, Loss, directional_scores, example_gradients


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
        variants: sets of parameters near the final ones, from `stepped_variants` as published, or
            from `noisy_variants`.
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
        >>> variants = [jnp.zeros(2), jnp.array([0.5, 1.0])]
        >>> attribution.tracin_f(loss, variants, train, queries).tolist()
        [[1.875, 3.75]]
    """
    _check_variants(variants)
    scores: Any = 0
    for number, params in enumerate(variants, start=1):
        query_gradients = example_gradients(query_loss or loss, params, queries)  # g_q(theta_m)
        products = directional_scores(  # <g_q(theta_m), g_n(theta_m)>, [Q, N]
            loss,
            params,
            query_gradients,
            train,
            engine=engine,
            blocks=with_subjournal(blocks, number),
        )
        scores = scores + products * (1 / len(variants))
    return scores


def stepped_variants(
    loss: Callable[[Any, Any], jax.Array], params: Any, batches: Iterable[Any], *, step_size: float
) -> list:
    """Makes variants of the final parameters for `tracin_f`: one gradient step on each batch.

    Args:
        loss: ``loss(params, batch) -> scalar``, the mean training loss of a batch.
        params: the final parameters, from which each step starts.
        batches: random training batches, one for each variant.
        step_size: the factor of the gradient, > 0.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, target: (w - target) ** 2 / 2
        >>> variants = attribution.stepped_variants(loss, 0.0, [1.0, -2.0], step_size=0.5)
        >>> [float(w) for w in variants]
        [0.5, -1.0]
    """
    if not step_size > 0:
        raise ValueError(f"`step_size` must be above 0, got {step_size}.")

    @jax.jit
    def gradient(params: Any, batch: Any) -> Any:
        return jax.grad(loss)(varying.like_result(loss, params, batch), batch)

    return [optax.tree.add_scale(params, -step_size, gradient(params, batch)) for batch in batches]


def _check_variants(variants: Sequence[Any]) -> None:
    if len(variants) == 0:
        raise ValueError(
            "`variants` must hold at least one set of parameters, got none; make them with "
            "`stepped_variants`."
        )
