"""`muloco`: a preset of `diloco` that takes a compression ratio, and is dense Muon at a ratio of 1.

docs/experiments/slow_links.md compares its constants with those of `diloco`.
"""

import functools
import math
from typing import Any

import jax
import optax

from . import diloco_recipe, four_bits, matrices, muon
from .diloco_recipe import AdamW, Recipe
from .error_feedback import error_feedback, resolve_rates
from .sparsification import clt_k

_RATE_OF_FOUR_BITS = 4 * four_bits.BLOCK / four_bits.BLOCK_BYTES  # against float32: 7.5
_DENSE = Recipe(0.0, 1.0, 1.0, muon_momentum=0.95, b1_exponent=1, fast=False)  # optax's Muon
# Factors of the learning rate, for hidden matrices and for other arrays. Chosen on validation sets:
# the first pair with 4 and 16 replicas, the second with 4, whose mean already halves a noisy step.
_SCALES, _BALANCED_SCALES = (0.5, 3.0), (1.0, 1.5)


def muloco(
    learning_rate: optax.ScalarOrSchedule,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    eps_root: float = 0.0,
    mu_dtype: Any = None,
    weight_decay: optax.ScalarOrSchedule = 1e-4,
    mask: Any = None,
    *,
    nesterov: bool = True,
    rate: float = 100,
    overlap: bool = False,
    balanced: bool = False,
    outer_momentum: float = 0.8,
    matrix_axes: muon.MatrixAxes | None = None,
    axis_name: str | None = "learner",
) -> optax.GradientTransformationExtraArgs:
    """Builds MuLoCo, a preset of `diloco` that is set by a compression ratio.

    Each data-parallel replica runs local steps, using Muon for the weight matrices of hidden layers
    and AdamW for embeddings, output layers and vectors. Every `rate` / 7.5 steps (rounded up), the
    replicas average their parameter changes, quantized to 4 bits. Keep the learning rate that you
    use for dense (uncompressed) training, and remove any ``pmean`` of the gradients. In an
    ``optax.chain``, put this optimizer last, after gradient clipping.

    It differs from `diloco` in its outer momentum and its factors for the learning rate, and always
    orthogonalizes in the gradient's dtype. `diloco`'s settings reached a slightly lower loss.

    Args:
        learning_rate: the learning rate or schedule. The arguments from here through `nesterov`
            correspond to those of ``optax.adamw``.
        b1: the decay rate of AdamW's momentum in dense training. Local steps use ``b1**6``.
        b2: the decay rate of AdamW's second-moment estimates.
        eps: a small constant added to the denominator, outside the square root.
        eps_root: a small constant added to the second moments, inside the square root.
        mu_dtype: the dtype of the momentum buffers.
        weight_decay: the weight decay that you use for dense training. With n replicas, the
            effective decay is scaled by 1 / sqrt(n), because averaging shrinks the updates too.
        mask: a mask of the parameters to apply weight decay to, as in ``optax.adamw``. Defaults to
            all parameters.
        nesterov: whether AdamW uses Nesterov momentum, as in ``optax.contrib.muon``.
        rate: the compression ratio in bytes, relative to all-reducing float32 gradients in every
            step. A ratio of 100 means 14 local steps per synchronization. A ratio of 1 selects
            uncompressed Muon, equivalent to ``optax.contrib.muon`` with ``consistent_rms=0.2``.
        overlap: whether each step sends one chunk of the parameter changes; see `diloco`.
        balanced: whether local steps multiply the learning rate by 1 for Muon and 1.5 for AdamW,
            instead of by 0.5 and 3. This brings the loss closer to that of uncompressed Muon.
        outer_momentum: the momentum applied to the averaged parameter changes, in [0, 1).
        matrix_axes: a function that maps a parameter's name, such as "block_0/up/kernel", and shape
            to ``optax.contrib.MuonDimensionNumbers``, or to None to use AdamW. `find_matrices`
            returns such a function. The default is the same as for `diloco`.
        axis_name: the name of the data-parallel axis, or None for a single replica, in which case
            this is plain Muon.

    Returns:
        An optimizer whose ``update`` requires `params`. The parameters and the optimizer state
        differ between replicas, so each replica needs a separate copy of both.

    Example:
        This example trains on two nodes. If there is only one device, the nodes are simulated,
        which requires calling `make_mesh` before any other JAX operation.

        >>> mesh = gossamer.make_mesh((2,), ("data",))
        >>> tx = gossamer.across_nodes(gossamer.muloco(1e-2, balanced=True), mesh)
        >>> loss = lambda weights, rows: jnp.mean((rows @ weights - rows) ** 2)
        >>> def train_step(weights, state, rows):
        ...     updates, state = tx.update(jax.grad(loss)(weights, rows), state, weights)
        ...     return optax.apply_updates(weights, updates), state
        >>> step = jax.jit(gossamer.per_node(train_step, mesh, batch="rows"))
        >>> start, rows = jnp.zeros((32, 32)), jax.random.normal(jax.random.key(0), (512, 32))
        >>> weights, state = start, tx.init(start)
        >>> for _ in range(400):
        ...     weights, state = jax.block_until_ready(step(weights, state, rows))
        >>> trained = gossamer.mean_model(weights, state)
        >>> print(f"loss {loss(start, rows):.2f} -> {loss(trained, rows):.2f}")
        loss 1.02 -> 0.00

    References:
        B. Thérien et al., "MuLoCo: Muon is a practical inner optimizer for DiLoCo", 2025,
            arXiv:2505.23725.
    """
    sync_every = count_local_steps(rate)
    adamw = AdamW(learning_rate, b1, b2, eps, eps_root, mu_dtype, weight_decay, mask, nesterov)
    if rate == 1 or axis_name is None:
        dense_mean = error_feedback(clt_k(), 1, axis_name=axis_name)  # which compresses nothing
        dense_muon = functools.partial(diloco_recipe.inner_optimizer, adamw, _DENSE)
        return optax.chain(
            dense_mean, matrices.with_default_axes(dense_muon, matrix_axes, logs=False)
        )
    recipe = Recipe(outer_momentum, *(_BALANCED_SCALES if balanced else _SCALES), fast=False)
    return diloco_recipe.build(adamw, recipe, sync_every, 4, overlap, matrix_axes, axis_name)


def count_local_steps(rate: float) -> int:
    """Counts the fewest steps for one exchange with which `muloco` reaches a rate."""
    if callable(rate) or not jax.tree_util.all_leaves([rate]):
        raise TypeError(
            "the compression ratio `rate` must be one number for the entire model, got "
            f"{type(rate).__name__}."
        )
    (checked,) = resolve_rates(0.0, rate)
    return math.ceil(checked / _RATE_OF_FOUR_BITS)
