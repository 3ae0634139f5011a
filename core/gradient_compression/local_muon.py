"""A recipe for training from scratch over slow links: local steps of Muon, changes in four bits.

It is MuLoCo (see `outer_steps`), with settings under which the learning rate and the weight decay
of dense training can stay. docs/experiments/slow_links.md has the measurements behind them.
"""

import math
from typing import Any, NamedTuple

import jax
import optax

from ..replicas import frozen
from ..replicas.lean_steps import lean_steps
from . import four_bits, muon
from .diloco_recipe import local_decay
from .error_feedback import error_feedback, resolve_rates
from .outer_steps import four_bit_outer_steps
from .sparsification import clt_k

_RATE_OF_FOUR_BITS = 4 * four_bits.BLOCK / four_bits.BLOCK_BYTES  # against float32: 7.5


class _Settings(NamedTuple):
    """Of one learner's optimizer."""

    muon_momentum: float
    b1_exponent: int  # AdamW's momentum decays in one step as it otherwise would in so many
    muon_scale: float  # of the learning rate
    adam_scale: float


_DENSE = _Settings(muon_momentum=0.95, b1_exponent=1, muon_scale=1.0, adam_scale=1.0)
# Chosen on development rows, with 4 and 16 learners. The outer momentum comes behind a learner's
# own, which must therefore fade within a round. Embeddings need longer steps than hidden matrices.
_LOCAL = _Settings(muon_momentum=0.9, b1_exponent=6, muon_scale=0.5, adam_scale=3.0)
# Chosen on the development rows of a Transformer and of an MLP-Mixer, with 4 learners, whose mean
# halves a noisy step by itself.
_BALANCED = _LOCAL._replace(muon_scale=1.0, adam_scale=1.5)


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
    lean: bool = False,
    balanced: bool = False,
    outer_momentum: float = 0.8,
    matrix_axes: muon.MatrixAxes | None = None,
    axis_name: str | None = "learner",
) -> optax.GradientTransformationExtraArgs:
    """Builds MuLoCo, a low-communication replacement for AdamW or Muon when training from scratch.

    For new training runs, use `diloco`, which implements the same method with better defaults.

    Each data-parallel replica runs local steps, using Muon for the weight matrices of hidden layers
    and AdamW for embeddings, output layers and vectors. Every `rate` / 7.5 steps (rounded up), the
    replicas average their parameter changes, quantized to 4 bits. Keep the learning rate that you
    use for dense (uncompressed) training, and remove any ``pmean`` of the gradients. In an
    ``optax.chain``, put this optimizer last, after gradient clipping.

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
        overlap: whether to overlap communication with computation, by sending one chunk of the
            parameter changes during each step's gradient computation. Use it on accelerators when a
            step lasts longer than a few network round trips. It does not change the structure of
            the optimizer state.
        lean: whether to use far less memory by synchronizing in place, storing no error-feedback
            residual and, under `across_nodes`, storing no separate copy of the global (outer)
            parameters. This option changes the optimizer state's structure, so checkpoints are not
            compatible across settings.
        balanced: whether local steps multiply the learning rate by 1 for Muon and 1.5 for AdamW,
            instead of by 0.5 and 3. This brings the loss closer to that of uncompressed Muon.
        outer_momentum: the momentum applied to the averaged parameter changes, in [0, 1).
        matrix_axes: a function that maps a parameter's name, such as "block_0/up/kernel", and shape
            to ``optax.contrib.MuonDimensionNumbers``, or to None to use AdamW. `find_matrices`
            returns such a function. By default, embeddings and output layers are recognized by
            their conventional names and use AdamW. Other weight arrays are each treated as a single
            matrix, even if they contain stacked layers or experts.
        axis_name: the name of the data-parallel axis, or None for a single replica, in which case
            this is plain Muon.

    Returns:
        An optimizer whose ``update`` requires `params`. The parameters and the optimizer state
        differ between replicas, so each replica needs a separate copy of both.

    Example:
        This example trains on two nodes. If there is only one device, the nodes are simulated,
        which requires calling `make_mesh` before any other JAX operation.

        >>> mesh = gossamer.make_mesh((2,), ("data",))
        >>> tx = gossamer.across_nodes(gossamer.muloco(1e-2, lean=True, balanced=True), mesh)
        >>> loss = lambda weights, rows: jnp.mean((rows @ weights - rows) ** 2)
        >>> def train_step(weights, state, rows):
        ...     updates, state = tx.update(jax.grad(loss)(weights, rows), state, weights)
        ...     return optax.apply_updates(weights, updates), state
        >>> step = jax.jit(gossamer.per_node(train_step, mesh, batch="rows", mean_every=None))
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
    num_steps = count_local_steps(rate)
    if isinstance(outer_momentum, int | float) and not 0 <= outer_momentum < 1:
        raise ValueError(f"`outer_momentum` must be at least 0 and below 1, got {outer_momentum}.")

    def descent(settings: _Settings, decay: optax.ScalarOrSchedule) -> optax.GradientTransformation:
        momentum = b1**settings.b1_exponent
        adam = optax.scale_by_adam(momentum, b2, eps, eps_root, mu_dtype, nesterov=nesterov)
        return optax.chain(
            muon.scale_by_muon_or_adam(
                optax.chain(adam, optax.scale(settings.adam_scale)),
                momentum=settings.muon_momentum,
                scale=settings.muon_scale,
                mu_dtype=mu_dtype,
                matrix_axes=matrix_axes or muon.hidden_matrix_axes,
            ),
            optax.add_decayed_weights(decay, mask),
            optax.scale_by_learning_rate(learning_rate),
        )

    if rate == 1 or axis_name is None:
        dense_mean = error_feedback(clt_k(), 1, axis_name=axis_name)  # which compresses nothing
        return optax.chain(dense_mean, descent(_DENSE, weight_decay))

    decay = local_decay(weight_decay, outer_momentum, axis_name)
    inner = frozen.with_zero_gradients(descent(_BALANCED if balanced else _LOCAL, decay))
    if lean:
        return lean_steps(
            inner,
            num_steps,
            four_bits.mean_of_vector,
            learning_rate=1.0,
            momentum=outer_momentum,
            overlap=overlap,
            axis_name=axis_name,
        )
    return four_bit_outer_steps(
        inner, num_steps, momentum=outer_momentum, overlap=overlap, axis_name=axis_name
    )


def count_local_steps(rate: float) -> int:
    """Counts the fewest steps for one exchange with which `muloco` reaches a rate."""
    if callable(rate) or not jax.tree_util.all_leaves([rate]):
        raise TypeError(
            "the compression ratio `rate` must be one number for the entire model, got "
            f"{type(rate).__name__}."
        )
    (checked,) = resolve_rates(0.0, rate)
    return math.ceil(checked / _RATE_OF_FOUR_BITS)
