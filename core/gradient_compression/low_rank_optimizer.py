"""AdamW whose replicas exchange low-rank directions in four bits.

`subspaces` has the exchange. Like `sparse_adamw`, it applies no momentum to compressed matrices;
`optimizers` gives the reason, and the scaling that replaces it.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
import optax

from . import subspaces
from .optimizers import (
    chain_transforms,
    compressed_mean,
    make_dense_mask_fn,
    partition,
    scale_by_factored_rms,
)


def low_rank_adamw(
    learning_rate: optax.ScalarOrSchedule,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    eps_root: float = 0.0,
    mu_dtype: Any = None,
    weight_decay: optax.ScalarOrSchedule = 1e-4,
    mask: Any = None,
    *,
    nesterov: bool = False,
    rate: float = 100,
    axis_name: str | None = "learner",
) -> optax.GradientTransformationExtraArgs:
    """Replaces ``optax.adamw`` for training from scratch, with 100x compression by default.

    For each weight matrix, the replicas send two low-rank factors of the gradient, quantized to 4
    bits. The matrix is updated along the orthonormalized directions of the averaged factors (see
    `subspaces`). Vectors and small arrays use AdamW, and their gradients are also quantized to 4
    bits. All of this data is sent in a single exchange per step.

    The optimizer averages the local gradients across replicas itself, so remove any ``pmean`` of
    the gradients. Keep the learning rate that you use without compression. In an ``optax.chain``,
    put gradient clipping before this optimizer.

    Args:
        learning_rate: the learning rate or schedule. The arguments from here through `nesterov`
            correspond to those of ``optax.adamw``.
        b1: the decay rate of the momentum. Only vectors and small arrays use momentum.
        b2: the decay rate of AdamW's second-moment estimates.
        eps: a small constant added to the denominator, outside the square root.
        eps_root: a small constant added to the second moments, inside the square root.
        mu_dtype: the dtype of the momentum buffers.
        weight_decay: the weight decay coefficient, which is multiplied by the learning rate.
        mask: a mask of the parameters to apply weight decay to, as in ``optax.adamw``. Defaults to
            all parameters.
        nesterov: whether to use Nesterov momentum.
        rate: the compression ratio: the size of a float32 matrix in bytes divided by the bytes sent
            for it. A ratio of 1 selects uncompressed AdamW.
        axis_name: the name of the data-parallel axis, or None for a single replica, in which case
            this is ``optax.adamw``.

    Returns:
        An optimizer whose updates are identical on all replicas. Its state differs between
        replicas, so each replica needs a separate copy.

    Example:
        This example trains two replicas with `parallelize`, which can simulate them on one device.
        With ``jax.jit`` and a device mesh, use `across_nodes` and `per_node` instead.

        >>> optimizer = gossamer.low_rank_adamw(1e-2, rate=10)
        >>> loss = lambda weights, rows: jnp.mean((rows @ weights - rows) ** 2)
        >>> def step(weights, state, rows):
        ...     updates, state = optimizer.update(jax.grad(loss)(weights, rows), state, weights)
        ...     return optax.apply_updates(weights, updates), state
        >>> step_of_all = gossamer.parallelize(step, 2)
        >>> start, rows = jnp.zeros((32, 32)), jax.random.normal(jax.random.key(0), (2, 256, 32))
        >>> weights, state = gossamer.replicate((start, optimizer.init(start)), 2)
        >>> for _ in range(400):
        ...     weights, state = step_of_all(weights, state, rows)
        >>> print(f"loss {loss(start, rows):.2f} -> {loss(gossamer.average(weights), rows):.2f}")
        loss 1.02 -> 0.00

    References:
        T. Vogels, S. P. Karimireddy, M. Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression
            for Distributed Optimization", 2019, arXiv:1905.13727.
        K. Ahn et al., "Dion: Distributed Orthonormalized Updates", 2025, arXiv:2504.05295.
    """
    # `dense=False` compresses small arrays too.
    is_dense = make_dense_mask_fn(rate, dense=False, axis_name=axis_name)

    def gets_adam(params: Any) -> Any:
        """Returns a mask of the arrays that use Adam: all but the compressed matrices."""

        def for_array(is_uncompressed: bool, x: Any) -> bool:
            return is_uncompressed or not subspaces.is_matrix(jnp.shape(x))

        return jax.tree.map(for_array, is_dense(params), params)

    adam = optax.scale_by_adam(b1, b2, eps, eps_root, mu_dtype, nesterov=nesterov)
    without_momentum = scale_by_factored_rms(b2, eps, eps_root, largest=math.sqrt(rate))
    return chain_transforms(
        # This returns orthonormal directions for matrices, and mean gradients for other arrays.
        compressed_mean(subspaces.orthonormal_directions(), rate, is_dense, axis_name, None),
        partition(gets_adam, adam, without_momentum),
        optax.add_decayed_weights(weight_decay, mask),
        optax.scale_by_learning_rate(learning_rate),
    )
