"""DiLoCo with tuned defaults: the recommended optimizer for low-bandwidth links.

The outer loop is `lean_steps`. This file chooses what runs inside it, so that the learning
rate and weight decay of dense training can stay. docs/experiments/slow_links.md has the results.
"""

import math
import numbers
from typing import Any, Literal, NamedTuple

import jax
import optax

from ..jax_tools import trees
from ..replicas import frozen, lean_steps, surroundings
from . import _float16, four_bits, matrices, muon, one_bit


class AdamW(NamedTuple):
    """The arguments of ``optax.adamw``, as they are for dense training."""

    learning_rate: optax.ScalarOrSchedule
    b1: float
    b2: float
    eps: float
    eps_root: float
    mu_dtype: Any
    weight_decay: optax.ScalarOrSchedule
    mask: Any
    nesterov: bool


class Recipe(NamedTuple):
    """The settings that go with an inner optimizer."""

    outer_momentum: float
    matrix_scale: float  # of the learning rate, for hidden matrices
    other_scale: float  # for embeddings, output layers and vectors
    uses_muon: bool = True
    # The outer momentum acts on top of a worker's own, which must therefore fade within a round.
    muon_momentum: float = 0.9
    b1_exponent: int = 6  # Adam's momentum decays in one step as it otherwise would in so many
    fast: bool = True  # see `muon.scale_by_muon_or_adam`


# Chosen on validation sets, with 4 workers: for Muon on four small networks, and for AdamW on a
# Transformer, whose loss stays within 0.3% if `matrix_scale` is halved or doubled.
_RECIPES = {
    "muon": Recipe(0.6, 1.0, 3.0),
    "adamw": Recipe(0.7, 0.5, 2.0, uses_muon=False),
    # Chosen on three runs of 100 steps. Pretrained weights need the step size of dense AdamW from
    # the start: Muon's steps are shorter, and a large outer momentum takes many rounds to build up.
    "adamw_fine_tuning": Recipe(0.3, 1.0, 1.0, uses_muon=False),
}
# By the bits that they send for a value.
_AVERAGES = {1: one_bit.mean_of_vector, 4: four_bits.mean_of_vector, 32: lean_steps.exact_mean}


def diloco(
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
    inner: Literal["muon", "adamw", "adamw_fine_tuning"] = "muon",
    sync_every: int = 14,
    bits: int = 4,
    overlap: bool = False,
    outer_momentum: float | None = None,
    matrix_axes: muon.MatrixAxes | None = None,
    axis_name: str = "learner",
) -> optax.GradientTransformationExtraArgs:
    """Replaces ``optax.adamw`` or Muon for data-parallel training over low-bandwidth links.

    Each replica runs `sync_every` local steps without communicating. The replicas then average
    their parameter changes, quantized to 4 bits, and apply the mean with Nesterov momentum (the
    outer step). With the defaults, this sends 1/105 as many bytes as dense training that
    all-reduces float32 gradients in every step, and 1/53 as many as with bfloat16 gradients. DiLoCo
    with Muon as the inner optimizer is also known as MuLoCo. To use a custom inner optimizer, see
    the building block `local_steps`.

    Keep the learning rate and weight decay that you use for ordinary data-parallel training, and
    remove any ``pmean`` of the gradients. In an ``optax.chain``, put this optimizer last, after
    gradient clipping.

    Args:
        learning_rate: the learning rate or schedule that you use for dense training.
        b1: the decay rate of AdamW's momentum in dense training. Local steps use ``b1**6``.
        b2: the decay rate of AdamW's second-moment estimates.
        eps: a small constant added to the denominator, outside the square root.
        eps_root: a small constant added to the second moments, inside the square root.
        mu_dtype: the dtype of the momentum buffers.
        weight_decay: the weight decay that you use for dense training. With n replicas, the
            effective decay is scaled by 1 / sqrt(n).
        mask: a mask of the parameters to apply weight decay to, as in ``optax.adamw``. Defaults to
            all parameters.
        nesterov: whether AdamW uses Nesterov momentum, as in ``optax.contrib.muon``.
        inner: the optimizer for the weight matrices of hidden layers. From scratch, "muon" reaches
            a lower loss than "adamw". For fine-tuning, including LoRA, use "adamw_fine_tuning": it
            keeps your learning rate for all parameters, and has less outer momentum. Embeddings,
            output layers and vectors always use AdamW.
        sync_every: the number of local steps between synchronizations. Use about a hundredth of
            the run's steps, or a twentieth on two nodes and for fine-tuning.
        bits: the number of bits per communicated value: 4 or 1 (quantized, with error feedback),
            or 32 (uncompressed). If traffic limits you to few rounds, 1 bit allows four times as
            many, which reaches a lower loss unless the nodes have different kinds of data.
        overlap: whether each step sends the next 1 / `sync_every` of every array, instead of all
            arrays once per round, as in Streaming DiLoCo. XLA may then communicate while an
            accelerator computes the gradient. Try it if a step takes longer than a few network
            round trips. It does not change the structure of the optimizer state.
        outer_momentum: the momentum of the outer step, in [0, 1). None selects the value tuned for
            `inner`.
        matrix_axes: a function that maps a parameter's name and shape to
            ``optax.contrib.MuonDimensionNumbers`` for hidden-layer weight matrices, and to None for
            other parameters. By default, hidden matrices are recognized by their names and shapes.
            Their rows, columns, stacked layers and experts are read from Flax's annotations and,
            under `per_node`, from the step's matmuls. If the names mislead, use `find_matrices`.
        axis_name: the name of the data-parallel axis.

    Returns:
        An optimizer whose ``update`` requires `params`. Under `across_nodes`, the training step
        returns the parameters as of the last synchronization; `mean_model` returns the current
        average over all replicas, at the cost of a dense step.

    Example:
        This example trains on two nodes. If there is only one device, the nodes are simulated,
        which requires calling `make_mesh` before any other JAX operation.

        >>> mesh = gossamer.make_mesh((2,), ("data",))
        >>> tx = gossamer.across_nodes(gossamer.diloco(1e-2, sync_every=400 // 20), mesh)
        >>> loss = lambda params, batch: jnp.mean((batch @ params - batch) ** 2)
        >>> def train_step(params, state, batch):
        ...     updates, state = tx.update(jax.grad(loss)(params, batch), state, params)
        ...     return optax.apply_updates(params, updates), state
        >>> step = jax.jit(gossamer.per_node(train_step, mesh, batch="batch"))
        >>> start, batch = jnp.zeros((32, 32)), jax.random.normal(jax.random.key(0), (512, 32))
        >>> params, state = start, tx.init(start)
        >>> for _ in range(400):
        ...     params, state = jax.block_until_ready(step(params, state, batch))
        >>> print(f"loss {loss(start, batch):.2f} -> {loss(params, batch):.2f}")
        loss 1.02 -> 0.00

    References:
        A. Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models",
            2023, arXiv:2311.08105.
        B. Thérien et al., "MuLoCo: Muon is a practical inner optimizer for DiLoCo", 2025,
            arXiv:2505.23725.
        A. Douillard et al., "Streaming DiLoCo with overlapping communication", 2025,
            arXiv:2501.18512.
    """
    _check_options(inner, sync_every, bits, axis_name)
    recipe = _RECIPES[inner]
    if outer_momentum is not None:
        recipe = recipe._replace(outer_momentum=outer_momentum)
    adamw = AdamW(learning_rate, b1, b2, eps, eps_root, mu_dtype, weight_decay, mask, nesterov)
    return build(adamw, recipe, sync_every, bits, overlap, matrix_axes, axis_name)


def build(
    adamw: AdamW,
    recipe: Recipe,
    sync_every: int,
    bits: int,
    overlap: bool,
    matrix_axes: muon.MatrixAxes | None,
    axis_name: str,
) -> optax.GradientTransformationExtraArgs:
    """Builds `diloco` for any recipe; the last five arguments are those of `diloco`."""
    momentum = recipe.outer_momentum
    if isinstance(momentum, int | float) and not 0 <= momentum < 1:
        raise ValueError(f"`outer_momentum` must be at least 0 and below 1, got {momentum}.")
    adamw = adamw._replace(weight_decay=_local_decay(adamw.weight_decay, momentum, axis_name))

    def for_matrices(axes: muon.MatrixAxes) -> optax.GradientTransformationExtraArgs:
        return lean_steps.lean_steps(
            frozen.with_zero_gradients(inner_optimizer(adamw, recipe, axes)),
            sync_every,
            _AVERAGES[bits],
            learning_rate=1.0,
            momentum=momentum,
            overlap=overlap,
            axis_name=axis_name,
        )

    optimizer = matrices.with_default_axes(for_matrices, matrix_axes, logs=recipe.uses_muon)

    def init(params: Any) -> lean_steps.DilocoState:
        state: Any = optimizer.init(params)
        return lean_steps.DilocoState(*state)

    return optax.GradientTransformationExtraArgs(init, optimizer.update)


def inner_optimizer(
    adamw: AdamW, recipe: Recipe, matrix_axes: muon.MatrixAxes
) -> optax.GradientTransformationExtraArgs:
    """Builds the optimizer that each replica applies to its local gradients."""

    def adam(scale: float) -> optax.GradientTransformation:
        options = adamw.b1**recipe.b1_exponent, adamw.b2, adamw.eps, adamw.eps_root, adamw.mu_dtype
        direction = optax.scale_by_adam(*options, nesterov=adamw.nesterov)
        return optax.chain(direction, optax.scale(scale))

    if recipe.uses_muon:
        direction = muon.scale_by_muon_or_adam(
            adam(recipe.other_scale),
            momentum=recipe.muon_momentum,
            scale=recipe.matrix_scale,
            mu_dtype=adamw.mu_dtype,
            matrix_axes=matrix_axes,
            fast=recipe.fast,
        )
    else:
        direction = optax.chain(adam(1.0), _scale_by_kind(recipe, matrix_axes))
    optimizer = optax.chain(
        direction,
        optax.add_decayed_weights(adamw.weight_decay, adamw.mask),
        optax.scale_by_learning_rate(adamw.learning_rate),
    )
    return _float16.narrowed(_float16.widened(optimizer))


def _local_decay(
    weight_decay: optax.ScalarOrSchedule, outer_momentum: float, axis_name: str
) -> optax.Schedule:
    """Converts the weight decay of dense training into that of a worker's local steps."""

    def schedule(step: Any) -> Any:
        # The outer momentum multiplies each change by 1 / (1 - momentum), and the mean of n noisy
        # steps is sqrt(n) times shorter than each. The decay, which does not cancel in the mean,
        # would outweigh them.
        num_workers = jax.lax.axis_size(surroundings.resolve(axis_name))
        decay = weight_decay(step) if callable(weight_decay) else weight_decay
        return decay * (1 - outer_momentum) / math.sqrt(num_workers)

    return schedule


def _scale_by_kind(recipe: Recipe, matrix_axes: muon.MatrixAxes) -> optax.GradientTransformation:
    """Scales the updates of hidden matrices and of other arrays as a recipe says."""

    def scale(path: Any, update: jax.Array) -> jax.Array:
        is_matrix = matrix_axes(trees.join(path), update.shape) is not None
        return update * (recipe.matrix_scale if is_matrix else recipe.other_scale)

    return optax.stateless(lambda updates, _: jax.tree.map_with_path(scale, updates))


def _check_options(inner: Any, sync_every: Any, bits: Any, axis_name: Any) -> None:
    if not isinstance(inner, str) or inner not in _RECIPES:
        raise ValueError(
            f'`inner` must be "muon", "adamw" or "adamw_fine_tuning", got {inner!r:.60}; for '
            "any other optimizer, use `gossamer.local_steps(optimizer, sync_every)`."
        )
    for name, value in ("sync_every", sync_every), ("bits", bits):
        if not isinstance(value, numbers.Integral):
            raise TypeError(
                f"`{name}` must be a Python integer, got {value!r}. With optax.inject_hyperparams, "
                'pass `static_args=("sync_every", "bits")`.'
            )
    if sync_every < 1:
        raise ValueError(f"`sync_every` must be at least 1, got {sync_every}.")
    if bits not in _AVERAGES:
        raise ValueError(f"`bits` must be 4, 1, or 32 for an uncompressed exchange, got {bits}.")
    if axis_name is None:
        raise ValueError(
            "`axis_name` must name the data-parallel axis, got None. `diloco` synchronizes several "
            "replicas; for a single replica, use `optax.contrib.muon` or `optax.adamw`."
        )
