"""AdamW and SGD with compressed gradients, which use the same learning rate as dense training.

With a compression ratio `rate`, error feedback accumulates each gradient element for about `rate`
steps before sending it. This accumulation already acts as momentum, and adding the optimizer's
momentum would make training unstable. Compressed arrays therefore use no momentum. Small arrays
keep optax's optimizer unchanged. They are sent uncompressed, or by `low_rank_adamw` in 4 bits.

SGD multiplies the compressed mean gradient by 1 / (1 - momentum), which is the total effect that
momentum would have had. AdamW turns a matrix A of compressed mean gradients into the direction

    D = clip(1.5 A / sqrt(V), -sqrt(rate), sqrt(rate)),    scaled down if its RMS is above 1.

V estimates the second moment of each element from those of its row and its column, as in Adafactor.

In identifiers, dense means uncompressed. `is_dense` maps the parameters to a mask of such arrays.

References:
    N. Shazeer, M. Stern, "Adafactor: Adaptive Learning Rates with Sublinear Memory Cost", 2018,
        arXiv:1804.04235 (factored second moments and update clipping).
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ..jax_tools import annotations, trees
from ..replicas import frozen, stacks
from . import _float16
from .error_feedback import SMALL, Compressor, error_feedback, resolve_rates
from .sparsification import clt_k

# The factor 1.5 in the formula above. On validation sets, 1.5 to 2 was best for short fine-tuning
# runs, and 1 to 1.5 for training from scratch.
_GAIN = 1.5


class FactoredState(NamedTuple):
    """Row and column moving averages of the squared compressed gradients, in at least float32."""

    step: jax.Array  # [] int32: number of updates so far
    rows: Any  # for each array [..., 1]: the mean over its last axis
    columns: Any  # for each array [1, ..., 1, last axis]: the mean over all other axes


class _Scaled(NamedTuple):
    """The update direction and the new second moments of one array."""

    direction: jax.Array
    rows: jax.Array
    columns: jax.Array


def sparse_adamw(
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
    compressor: Compressor | None = None,
    dense: Any = None,
    axis_name: str | None = "learner",
    specs: Any = None,
) -> optax.GradientTransformationExtraArgs:
    """Builds a data-parallel ``optax.adamw`` that communicates only a fraction of each gradient.

    The optimizer averages the local gradients across replicas itself, so remove any ``pmean`` of
    the gradients. Keep the learning rate that you use without compression. In an ``optax.chain``,
    put gradient clipping before this optimizer.

    Args:
        learning_rate: the learning rate or schedule. The arguments from here through `nesterov`
            correspond to those of ``optax.adamw``.
        b1: the decay rate of the momentum. Only uncompressed parameters use momentum.
        b2: the decay rate of AdamW's second-moment estimates.
        eps: a small constant added to the denominator, outside the square root.
        eps_root: a small constant added to the second moments, inside the square root.
        mu_dtype: the dtype of the momentum buffers.
        weight_decay: the weight decay coefficient, which is multiplied by the learning rate.
        mask: a mask of the parameters to apply weight decay to, as in ``optax.adamw``. Defaults to
            all parameters.
        nesterov: whether to use Nesterov momentum.
        rate: the compression ratio: the number of gradient elements divided by the number sent. A
            ratio of 1 selects uncompressed AdamW.
        compressor: the compression method. The default is ScaleCom's top-k sparsification; pass
            ``power_sgd()`` for low-rank compression.
        dense: a mask of the parameters whose gradients are sent uncompressed: a pytree of booleans
            that is a prefix of the parameter pytree, or a function that returns one given the
            parameters. Defaults to arrays with fewer than 1,000 elements.
        axis_name: the name of the data-parallel axis, or None for a single replica, in which case
            this is ``optax.adamw``.
        specs: a pytree of partition specs that describes how the parameters are sharded within a
            replica. Inferred by default; see `error_feedback.error_feedback`.

    Returns:
        An optimizer whose updates are identical on all replicas. Its state differs between
        replicas, so each replica needs a separate copy.

    Example:
        This example trains two replicas with `parallelize`, which can simulate them on one device.
        With ``jax.jit`` and a device mesh, use `across_nodes` and `per_node` instead.

        >>> optimizer = gossamer.sparse_adamw(1e-2, rate=10)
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
        C.-Y. Chen et al., "ScaleCom: Scalable Sparsified Gradient Compression for
            Communication-Efficient Distributed Training", 2020, arXiv:2104.11125.
    """
    is_dense = make_dense_mask_fn(rate, dense, axis_name)
    adam = optax.scale_by_adam(b1, b2, eps, eps_root, mu_dtype, nesterov=nesterov)
    without_momentum = scale_by_factored_rms(b2, eps, eps_root, largest=math.sqrt(rate))
    return chain_transforms(
        compressed_mean(compressor, rate, is_dense, axis_name, specs),
        partition(is_dense, adam, without_momentum),
        optax.add_decayed_weights(weight_decay, mask),
        optax.scale_by_learning_rate(learning_rate),
    )


def sparse_sgd(
    learning_rate: optax.ScalarOrSchedule,
    momentum: float | None = None,
    nesterov: bool = False,
    accumulator_dtype: Any = None,
    *,
    rate: float = 100,
    compressor: Compressor | None = None,
    dense: Any = None,
    axis_name: str | None = "learner",
    specs: Any = None,
) -> optax.GradientTransformationExtraArgs:
    """Builds a data-parallel ``optax.sgd`` that communicates only a fraction of each gradient.

    The optimizer averages the local gradients across replicas itself, so remove any ``pmean`` of
    the gradients. Keep the learning rate and momentum that you use without compression. In an
    ``optax.chain``, put weight decay before this optimizer.

    Args:
        learning_rate: the learning rate or schedule, as in ``optax.sgd``.
        momentum: the decay rate of the momentum, in [0, 1). Parameters with compressed gradients
            use no momentum; their updates are scaled by 1 / (1 - momentum) instead.
        nesterov: whether to use Nesterov momentum.
        accumulator_dtype: the dtype of the momentum buffers.
        rate: the compression ratio: the number of gradient elements divided by the number sent. A
            ratio of 1 selects uncompressed SGD.
        compressor: the compression method; see `sparse_adamw`.
        dense: a mask of the parameters whose gradients are sent uncompressed; see `sparse_adamw`.
        axis_name: the name of the data-parallel axis, or None for a single replica, in which case
            this is ``optax.sgd``.
        specs: a pytree of partition specs that describes how the parameters are sharded within a
            replica. Inferred by default; see `error_feedback.error_feedback`.

    Returns:
        An optimizer whose updates are identical on all replicas. Its state differs between
        replicas, so each replica needs a separate copy.

    Example:
        This example trains two replicas with `parallelize`, which can simulate them on one device.
        With ``jax.jit`` and a device mesh, use `across_nodes` and `per_node` instead.

        >>> optimizer = gossamer.sparse_sgd(0.05, momentum=0.9, rate=10)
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
        C.-Y. Chen et al., "ScaleCom: Scalable Sparsified Gradient Compression for
            Communication-Efficient Distributed Training", 2020, arXiv:2104.11125.
    """
    if isinstance(momentum, int | float) and not 0 <= momentum < 1:
        raise ValueError(f"`momentum` must be at least 0 and below 1, got {momentum}.")
    is_dense = make_dense_mask_fn(rate, dense, axis_name)
    transforms = [compressed_mean(compressor, rate, is_dense, axis_name, specs)]
    if momentum is not None:
        trace = optax.trace(momentum, nesterov, accumulator_dtype)
        # Compressed arrays use no momentum. Scaling by 1 / (1 - momentum), the sum of the geometric
        # series, keeps the effective learning rate of SGD with momentum.
        transforms.append(partition(is_dense, trace, optax.scale(1 / (1 - momentum))))
    return chain_transforms(*transforms, optax.scale_by_learning_rate(learning_rate))


def chain_transforms(
    mean: optax.GradientTransformation, *others: optax.GradientTransformation
) -> optax.GradientTransformationExtraArgs:
    """Like ``optax.chain``, but what follows the `mean` computes in float32 in place of float16."""
    return _float16.narrowed(optax.chain(mean, *map(_float16.widened, others)))


def make_dense_mask_fn(rate: float, dense: Any, axis_name: str | None) -> Callable[[Any], Any]:
    """Returns a function that maps the parameters to a mask of the arrays sent uncompressed."""
    if callable(rate) or not jax.tree_util.all_leaves([rate]):  # a function, or a pytree of ratios
        raise TypeError(
            "the compression ratio `rate` must be one number for the entire model, got "
            f"{type(rate).__name__}. To exclude parameters from compression, use the `dense` "
            "argument of `sparse_adamw` or `sparse_sgd`."
        )
    # Validate the ratio on a dummy parameter, so that an error comes before the first step.
    resolve_rates(tree=0.0, rate=rate)

    def is_dense(params: Any) -> Any:
        """Flags the arrays that the user's mask `dense` selects, or by default the small ones."""
        is_small = jax.tree.map(lambda x: math.prod(jnp.shape(x)) < SMALL, params)
        leaf_rates = resolve_rates(params, rate, is_small if dense is None else dense)
        is_single_replica = axis_name is None  # Nothing is sent, so nothing is compressed.
        flags = [leaf_rate == 1 or is_single_replica for leaf_rate in leaf_rates]
        return jax.tree.structure(params).unflatten(flags)

    return is_dense


def compressed_mean(
    compressor: Compressor | None,
    rate: float,
    is_dense: Callable[[Any], Any],
    axis_name: str | None,
    specs: Any,
) -> optax.GradientTransformationExtraArgs:
    """Returns a transform that averages the replicas' gradients, with error feedback."""
    if compressor is None:
        compressor = clt_k()
    if not isinstance(compressor, Compressor):
        raise TypeError(
            f"`compressor` must be a `Compressor` instance, got {type(compressor).__name__}. Pass "
            "`compressor=gossamer.power_sgd()` for low-rank compression, or omit the argument for "
            "ScaleCom's top-k sparsification."
        )
    mean = error_feedback(compressor, rate, axis_name=axis_name, dense=is_dense, specs=specs)
    # The gradients of frozen arrays are zeroed first, so that those arrays cost nothing.
    return frozen.with_zero_gradients(mean)


def partition(
    is_dense: Callable[[Any], Any],
    for_dense: optax.GradientTransformation,
    for_compressed: optax.GradientTransformation,
) -> optax.GradientTransformationExtraArgs:
    """Applies `for_dense` to the uncompressed arrays, and `for_compressed` to the rest."""

    def label(params: Any) -> Any:
        return jax.tree.map(lambda dense: "dense" if dense else "compressed", is_dense(params))

    return optax.partition({"dense": for_dense, "compressed": for_compressed}, label)


def scale_by_factored_rms(
    b2: float, eps: float, eps_root: float, *, largest: float
) -> optax.GradientTransformation:
    """Divides gradients by their factored RMS, clips them to ±`largest`, and caps the RMS at 1."""

    def init(params: Any) -> FactoredState:
        """Returns zero second moments: for an array [4, 8], rows [4, 1] and columns [1, 8]."""
        trees.refuse_complex(params, "AdamW with gradient compression")

        def zero_rows(x: Any) -> jax.Array:
            shape = (*x.shape[:-1], 1) if x.ndim else ()
            return jnp.zeros(shape, jnp.promote_types(x.dtype, jnp.float32))

        def zero_columns(x: Any) -> jax.Array:
            shape = (1,) * (x.ndim - 1) + x.shape[-1:]
            return jnp.zeros(shape, jnp.promote_types(x.dtype, jnp.float32))

        rows = jax.tree.map(zero_rows, params)
        columns = jax.tree.map(zero_columns, params)
        # They inherit their weights' sharding annotations, but an axis of size 1 cannot be sharded.
        rows, columns = annotations.unshard_single_elements((rows, columns))
        return FactoredState(jnp.zeros([], jnp.int32), rows, columns)

    @jax.jit  # Arrays of equal shape share one trace.
    def scale(gradient: jax.Array, rows: jax.Array, columns: jax.Array, step: jax.Array) -> _Scaled:
        """Updates one array's second moments, and computes its direction D from them."""
        wide = gradient.astype(rows.dtype)
        axes = tuple(range(wide.ndim))
        leading_axes, last_axis = axes[:-1], axes[-1:]
        # Keep second moments per row and per column. Per-element estimates would be too noisy,
        # because each element is sent only a few times within the averaging window.
        rows = b2 * rows + (1 - b2) * jnp.mean(wide**2, last_axis, keepdims=True)
        columns = b2 * columns + (1 - b2) * jnp.mean(wide**2, leading_axes, keepdims=True)
        # V = rows * columns / mean(rows), as in Adafactor. The bias from initializing at zero
        # cancels in columns / mean(rows), so only `rows` needs Adam's bias correction.
        overall = jnp.mean(rows)
        column_factors = columns / jnp.where(overall > 0, overall, 1)
        second_moments = optax.tree.bias_correction(rows, b2, step) * column_factors
        direction = _GAIN * wide / (jnp.sqrt(second_moments + eps_root) + eps)
        # Only one in `rate` elements is nonzero. If each of those has magnitude sqrt(rate), the
        # direction has an RMS of 1, like Adam's. That is why `largest` is sqrt(rate).
        direction = jnp.clip(direction, -largest, largest)
        rms = jnp.sqrt(jnp.mean(direction**2))
        return _Scaled((direction / jnp.maximum(rms, 1)).astype(gradient.dtype), rows, columns)

    def update(updates: Any, state: Any, params: Any = None) -> tuple[Any, FactoredState]:
        """Returns the direction D of every array, and the new second moments."""
        del params
        step = jnp.asarray(optax.safe_increment(state.step))
        # Match the trees by leaf order, since their sharding annotations may differ.
        leaves = map(jax.tree.leaves, (updates, state.rows, state.columns))
        # Like `map`, but an accelerator processes arrays of equal shape in one call.
        scaled = stacks.map_alike(lambda *arrays: scale(*arrays, step), *leaves)
        directions = jax.tree.structure(updates).unflatten(x.direction for x in scaled)
        rows = jax.tree.structure(state.rows).unflatten(x.rows for x in scaled)
        columns = jax.tree.structure(state.columns).unflatten(x.columns for x in scaled)
        return directions, FactoredState(step, rows, columns)

    return optax.GradientTransformation(init, update)
