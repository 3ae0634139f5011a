"""Fake quantization of weights as an optax transform, which needs no change to the model.

The training loop's parameters hold the quantized weights Q(w), stored as floats, so the gradient g
is computed at Q(w). The optimizer state holds the full-precision weights w. The straight-through
estimator applies g to w:

    w <- w + optimizer(g, w),        update = Q(w) - params

`_Transform.update` implements these equations. Everything that the wrapped optimizer does, such as
weight decay or gossip, acts on w. Q is the same quantization as in `quantize`; see `quantizer`.

To "round" a weight is to fake-quantize it, and "floats" are the full-precision weights w. A
`Trainable` wraps a float `weight` with its `rounding`, the rule by which it is quantized: a
`Recipe` (quantizer and axis layout) or a `Grid` (fixed levels). `as_floats` computes its Q(w). The
"plan" records these rules by parameter path.

References:
    M. Courbariaux, Y. Bengio, J.-P. David, "BinaryConnect: Training Deep Neural Networks with
        binary weights during propagations", 2015, arXiv:1511.00363.
"""

import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ..guards import user_warnings
from ..jax_tools import accelerators, trees, varying
from ..jax_tools.paths import as_path
from ..replicas import branches, chain_order, in_place, outer_loop, stacks
from ..replicas.node_mark import is_per_node
from ..wire import notes
from ._tracing.lora import merge as merge_adapters
from ._tracing.recipes import abridge
from ._tracing.stored import is_stored
from ._tracing.traced import Traced
from ._tracing.trainable import Grid, Recipe, Trainable, is_trainable
from .dequantization import as_floats, warn_of_split_groups
from .modules import seen_calls
from .policy import Policy, low_bits
from .qat import find_function, quantize
from .quantizer import with_gradients_of

# Relative to a matrix's largest weight. Two compilations of Q(w) differ by about 1e-7 * sqrt(128),
# from the float32 sums of the Hadamard rotation. Adjacent 8-bit levels are 8e-3 apart.
_REQUANTIZATION_RTOL = 1e-5
# Elements that `_adopt_in_first_step` rounds in one branch, or on a GPU in every step without one.
# They take 0.5 GB, and rounding them takes an H100 a few milliseconds at its peak rates.
_MOST_AT_ONCE = 2**27
_SHARD_MAP_REMEDY = (
    "pass `jax.shard_map(function, ...)` to `straight_through`, and call the optimizer's `init` "
    "and `update` outside `shard_map`"
)


class StraightThroughState(NamedTuple):
    """State of `straight_through`."""

    step: jax.Array  # [] int32: the number of updates so far
    float_params: Any  # all parameters, unquantized, in float32 or wider
    inner_state: optax.OptState  # the wrapped optimizer's state


def straight_through(
    optimizer: optax.GradientTransformation | optax.MultiSteps,
    function: Callable[..., Any],
    *inputs: Any,
    policy: Policy | None = None,
    lora: bool | None = None,
    release: str | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Wraps an optimizer for weight-only quantization-aware training (QAT).

    The optimizer state holds a float32 copy of all parameters. Each update trains it, and sets
    the model's weights to its quantized values, stored as floats. Make this the outermost
    transform, around any gradient compression or gossip. After training,
    ``pack_model(tx, opt_state)`` packs the model for deployment, and
    ``round_weights(tx, opt_state)`` returns the quantized weights as floats.

    Use `straight_through` when you can change the optimizer but not the model. Otherwise `quantize`
    is recommended, and can also quantize activations. To fine-tune weights that are already packed,
    use `trainable`. To write your own quantized layers, use `fake_quantize`.

    The first update starts from the `params` passed to it. Later updates overwrite any change made
    to a quantized weight outside the optimizer, so always restore the optimizer state together with
    the parameters.

    Args:
        optimizer: the optimizer to wrap. It receives the gradients evaluated at the quantized
            weights, and the float weights as `params`.
        function: the model or its loss, as a function ``(params, *inputs)``. It is only traced, to
            find the weights to quantize and their input axes.
        *inputs: example values for the remaining arguments of `function`.
        policy: a weight-only policy without learned clipping thresholds, such as `q4_0`. Defaults
            to ``low_bits(activation_bits=32)``.
        lora: whether to merge LoRA adapters, as in `quantize`. A base weight W then holds
            ``Q(W + A B) - A B``, so that the model multiplies the quantized sum.
        release: only for an optimizer state of an earlier release; see `quantize`.

    Returns:
        A gradient transformation whose ``update`` requires `params`. Its state holds the float
        weights in `float_params`.

    Example:
        >>> loss = lambda params, rows: jnp.mean((rows @ params["kernel"] - rows) ** 2)
        >>> start = {"kernel": jnp.zeros((32, 32))}
        >>> rows = jax.random.normal(jax.random.key(0), (512, 32))
        >>> tx = gossamer.straight_through(optax.adam(1e-2), loss, rows)
        >>> @jax.jit
        ... def step(params, state):
        ...     updates, state = tx.update(jax.grad(loss)(params, rows), state, params)
        ...     return optax.apply_updates(params, updates), state  # rounded
        >>> params, state = start, tx.init(start)
        >>> for _ in range(400):
        ...     params, state = step(params, state)
        >>> print(f"loss {loss(start, rows):.1f} -> {loss(params, rows):.1f}")
        loss 1.0 -> 0.0
        >>> gossamer.pack_model(tx, state).report.bits
        {'kernel': 4}

    References:
        M. Courbariaux, Y. Bengio, J.-P. David, "BinaryConnect: Training Deep Neural Networks with
            binary weights during propagations", 2015, arXiv:1511.00363.
    """
    if isinstance(function, Policy) or not callable(function):
        raise TypeError(
            "`function` must be the model or its loss, as a callable `(params, *inputs)`, got "
            f"{function!r:.80}. Use `straight_through(optimizer, apply, x, policy=...)`."
        )
    if any(isinstance(x, Policy) for x in inputs):
        raise TypeError(
            "`straight_through` got a `Policy` as a positional argument, where it expects example "
            "inputs for `function`; write `policy=` to pass it by keyword."
        )
    policy = low_bits(activation_bits=32) if policy is None else policy
    if not isinstance(policy, Policy):
        raise TypeError(f"`policy` must be a `Policy`, such as `q4_0()`, got {policy!r:.80}.")
    if any(quantizer is not None for _, quantizer in policy.activations):
        raise ValueError(
            "`policy` must leave activations in float, because `straight_through` wraps the "
            "optimizer and can quantize only weights. Use `low_bits(activation_bits=32)` or "
            "`q4_0()`, or apply `quantize` to the model to quantize activations too."
        )
    if isinstance(optimizer, optax.MultiSteps):  # optax's conversion would drop extra arguments.
        functions: Any = optimizer.init, optimizer.update
        optimizer = optax.GradientTransformationExtraArgs(*functions)
    rounding = Rounding(function, inputs, policy, lora, release)
    transform = _Transform(optax.with_extra_args_support(optimizer), rounding)
    return optax.GradientTransformationExtraArgs(transform.init, transform.update)


class Rounding:
    """Records how a policy quantizes each parameter, by tracing the model once, on first use.

    Parameters are identified by their order and shapes, not by their paths, because NNX passes
    differently structured pytrees to `init` and `update`.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        inputs: Sequence[Any],
        policy: Policy,
        lora: bool | None,
        release: str | None,
    ):
        """Stores the arguments of `straight_through`; nothing is traced until `attach`."""
        self.function, self.inputs = function, inputs
        self.linen_norms: list[str] = []  # the paths of the Linen batch norms that it runs
        self.has_trained = False  # whether this process has called `update`

        def watched(params: Any, *inputs: Any) -> Any:
            with seen_calls.watch_linen_norms(params, inputs) as self.linen_norms:
                return function(params, *inputs)

        network = quantize(watched, policy, lora=lora, release=release)
        self._quantized = find_function(network)
        self._like: Any = None  # a pytree of the parameters' shapes and dtypes
        self._recipes: list[Recipe | Grid | None] = []  # for each array; None keeps it in float

    def attach(self, params: optax.Params) -> Any:
        """Wraps each weight that is to be quantized in a `Trainable`, which knows its quantizer."""
        if self._like is None:
            self._recipes = self._find_recipes(params)
            self._like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), params)
        self._check_shapes(params)
        arrays, structure = jax.tree.flatten(params)
        return structure.unflatten(
            # The empty dictionaries are the learned thresholds of the weight and of its inputs.
            array if recipe is None else Trainable(array, {}, {}, recipe)
            for array, recipe in zip(arrays, self._recipes, strict=True)
        )

    def round(self, floats: optax.Params) -> Any:
        """Returns fake-quantized parameters: Q(w) for selected weights, the others unchanged.

        A base weight W with a merged LoRA adapter becomes Q(W + A B) - A B. The model adds A B
        itself, and so multiplies by the quantized sum.
        """
        leaves, structure = jax.tree.flatten(self.attach(floats), is_trainable)
        # The plan knows adapters by the paths of the traced parameters, which `floats` may lack.
        paths = dict(trees.named_leaves(self._like)).keys()
        results = dict(zip(paths, leaves, strict=True))
        unmerged = dict(zip(results, jax.tree.leaves(floats), strict=True))
        adapters = self._quantized.plan.find_adapters()  # by the path of their base weight
        merged = unmerged | merge_adapters(adapters, unmerged)  # W + A B in place of W

        selected = [path for path, leaf in results.items() if is_trainable(leaf)]
        weights = [dataclasses.replace(results[path], weight=merged[path]) for path in selected]
        for path, quantized in zip(selected, _map_weights(as_floats, weights), strict=True):
            if path in adapters:
                quantized -= merged[path] - unmerged[path]
            results[path] = quantized
        return structure.unflatten(results.values())

    def read_state(self, opt_state: optax.OptState) -> Any:
        """Extracts the trained parameters for packing, with each selected weight as a `Trainable`.

        `opt_state` is an optimizer state that contains a `StraightThroughState`, or plain float
        parameters, such as a moving average.
        """
        states = trees.find(opt_state, StraightThroughState)
        if len(states) > 1 or not (states or self._may_be_params(opt_state)):
            raise ValueError(
                "`params` must be the optimizer's state, containing exactly one `straight_through` "
                f"state, or the model's float parameters; found {len(states)} such states. Use "
                "`pack_model(tx, opt_state)`."
            )
        floats = states[0].float_params if states else opt_state
        # With gossip or local steps under `across_nodes`, average the per-node weights.
        floats = jax.tree.map_with_path(
            lambda path, x: x.mean(0) if is_per_node(as_path(path)) else x, floats
        )
        if self._like is None:
            # The model has not been traced yet, as after loading a checkpoint, so the shapes are
            # unknown. The step counter, normally a scalar, still reveals an axis of replicas.
            if states and getattr(states[0].step, "ndim", 0) > 0:
                raise ValueError(
                    "the optimizer state has a leading axis of replicas; average them with "
                    "`gossamer.average(opt_state)`."
                )
            self.attach(floats)  # Traces the model, and sets `_like`.
        # Sizes may differ from those in `_like`, since `init` may have seen only shards. Ranks may
        # not; `_check_shapes` then raises with advice.
        arrays = jax.tree.leaves(floats)
        expected_ranks = [like.ndim for like in jax.tree.leaves(self._like)]
        if [array.ndim for array in arrays] != expected_ranks:
            self._check_shapes(floats)
        # The plan knows the weights by their paths in the traced pytree, so restore its structure.
        params = jax.tree.structure(self._like).unflatten(arrays)
        return self._quantized.attach_roundings(params, clips={})

    def restore_dtypes(self, params: Any) -> Any:
        """Casts the result of `read_state`, after packing or rounding, to the model's dtypes."""

        def restore(like: Any, leaf: Any) -> Any:
            if is_stored(leaf):  # A packed weight only records the dtype to dequantize to.
                return dataclasses.replace(leaf, dtype=like.dtype)
            return leaf.astype(like.dtype)

        return jax.tree.map(restore, self._like, params)

    @property
    def vectors_before_training(self) -> frozenset[bytes]:
        """The fingerprints of the function's other vectors at the start, if training followed."""
        return self._quantized.other_vectors if self.has_trained else frozenset()

    def list_read_shapes(self) -> list[tuple[int, ...]]:
        """Lists the shapes of the arrays besides the parameters on which the function depends."""
        return Traced(self.function, self._like, self.inputs, {}).list_read_shapes()

    def log_unseen_arrays(self) -> None:
        """Logs if the function closes over arrays; they may be stale, or mere constants."""
        if shapes := self._quantized.closed_over_shapes:
            user_warnings.log(
                "The function passed to `straight_through` closes over arrays that the optimizer "
                f"does not see (shapes: {abridge([*map(str, shapes)])}). If they are batch "
                "statistics or other variables, the packed model lacks their trained values. Use "
                "`pack_model(tx, opt_state, module=model)`. For Linen, add "
                '`variables={"batch_stats": ...}`. If you split an NNX module, first call '
                "`nnx.update(model, state)` with the trained state. Ignore this message if the "
                "arrays are constants."
            )

    def _may_be_params(self, tree: Any) -> bool:
        """Whether a pytree could be the parameters: by its leaf count if known, else its dtypes."""
        arrays = jax.tree.leaves(tree)
        if self._like is not None:
            return len(arrays) == len(jax.tree.leaves(self._like))
        return bool(arrays) and all(jnp.issubdtype(jnp.result_type(x), jnp.inexact) for x in arrays)

    def _find_recipes(self, params: optax.Params) -> list[Recipe | Grid | None]:
        """Traces the model; returns how each parameter array is quantized, or None for float."""
        # If only some parameters are complex, those stay unquantized.
        if all(map(jnp.iscomplexobj, jax.tree.leaves(params))):
            trees.refuse_complex(params, "`straight_through`")
        try:
            # This traces the model, and returns the clipping thresholds that the policy learns.
            with seen_calls.tracing_anew():
                clips = self._quantized.init(params, *self.inputs)
        except NameError as error:
            if "unbound axis name" not in str(error):
                raise
            raise ValueError(
                "`function`, the model or loss passed to `straight_through`, needs a named axis "
                "that is not bound where the optimizer traces it. Pass a version without "
                f"collectives. Alternatively, {_SHARD_MAP_REMEDY}."
            ) from error
        if clips:
            raise ValueError(
                "for `straight_through`, `policy` must have no learned or calibrated clipping "
                f"thresholds, got one for {min(clips)}. Apply `quantize` to the model instead."
            )
        try:
            weights = self._quantized.attach_roundings(params, clips)
        except ValueError as error:  # The function used larger weights than those in `params`.
            raise ValueError(
                "`function` gathers its weights from shards, but the optimizer needs the full "
                f"weights to quantize them. To fix this, {_SHARD_MAP_REMEDY}."
            ) from error
        self._quantized.plan.begin_training()
        warn_of_split_groups(weights)
        leaves = jax.tree.leaves(weights, is_trainable)
        return [leaf.rounding if is_trainable(leaf) else None for leaf in leaves]

    def _check_shapes(self, params: optax.Params) -> None:
        """Raises if the parameters' number or quantized shapes differ from those first seen."""
        arrays = trees.named_leaves(params)
        shapes = [like.shape for like in jax.tree.leaves(self._like)]
        if len(arrays) != len(shapes):
            raise ValueError(
                f"this optimizer was initialized with {len(shapes)} parameter arrays, got "
                f"{len(arrays)}. Create a separate `straight_through` optimizer for each model."
            )
        for (name, array), shape, recipe in zip(arrays, shapes, self._recipes, strict=True):
            if recipe is None or array.shape == shape:
                continue
            if array.shape[1:] == shape:
                remedy = (
                    "If the leading axis indexes replicas, average them with `gossamer.average`; "
                    "if it indexes shards, concatenate them"
                )
            else:
                remedy = (
                    "Call `update` outside `shard_map` for sharded weights, because each weight is "
                    "quantized as a whole"
                )
            raise ValueError(
                f"{name or 'the weight'} must have the shape {shape} that `straight_through` was "
                f"initialized with, got {array.shape}. {remedy}."
            )


class _Transform(NamedTuple):
    """Implements `straight_through`. Bound methods let `find_rounding` recognize the optimizer."""

    inner: optax.GradientTransformationExtraArgs
    rounding: Rounding

    def init(self, params: optax.Params) -> StraightThroughState:
        """Stores a float32 copy of the parameters, and initializes the inner optimizer on it."""
        # `optax.tree.map_params` passes a placeholder, to see where the state holds parameters.
        if trees.is_placeholder(params):
            return StraightThroughState(jnp.zeros([], jnp.int32), params, self.inner.init(params))
        params = jax.tree.map(jnp.asarray, trees.materialize(params))
        self.rounding.attach(params)
        # Copy the weights, because a training step may donate both the parameters and the state.
        floats = jax.tree.map(lambda x: _widen(jnp.copy(x)), params)
        return StraightThroughState(jnp.zeros([], jnp.int32), floats, self.inner.init(floats))

    def update(
        self, updates: Any, state: Any, params: Any = None, **extra_args: Any
    ) -> tuple[Any, StraightThroughState]:
        """Steps the float weights w, and returns the updates that take `params` to Q(w)."""
        if params is None:
            raise ValueError(
                "`params` must be given when using `straight_through`: call "
                "`tx.update(grads, opt_state, params)`."
            )
        _check_is_last()
        params = _drop_leaves_without_gradient(params, updates)
        self.rounding.attach(params)  # traces the model, if this process has not called `init`
        self.rounding.has_trained = True
        map_weights = functools.partial(jax.tree.map, is_leaf=is_trainable)

        state = self._widen_state(state)
        weights = self.rounding.attach(state.float_params)
        # The state's float weights, except where the user has since replaced one in `params`.
        floats = _merge_user_changes(state.step == 0, weights, params, updates)
        gradients = map_weights(_straight_through_gradient, self.rounding.attach(floats), updates)
        changes, inner_state = self.inner.update(gradients, state.inner_state, floats, **extra_args)
        floats = optax.apply_updates(floats, changes)

        targets = self.rounding.round(floats)
        updates = map_weights(_find_update, self.rounding.attach(floats), targets, changes, params)
        step = jnp.asarray(optax.safe_increment(state.step))
        return updates, StraightThroughState(step, floats, inner_state)

    def _widen_state(self, state: StraightThroughState) -> StraightThroughState:
        """Casts a state with half-precision parameters to the dtypes that `init` would give it.

        Checkpoints of release 0.10.0 or earlier have float32 copies only of the quantized weights.
        """
        if not any(map(_is_narrow, jax.tree.leaves(state.float_params))):
            return state
        like = jax.eval_shape(self.init, state.float_params)
        return jax.tree.map(lambda x, new: jnp.asarray(x, new.dtype), state, like)


def find_rounding(model: Any) -> Rounding | None:
    """Returns the `Rounding` of a `straight_through` optimizer, or None for a model."""
    if not isinstance(model, optax.GradientTransformation | optax.MultiSteps):
        return None
    # The `update` of a `straight_through` optimizer is a bound method of its `_Transform`.
    transform = getattr(model.update, "__self__", None)
    if not isinstance(transform, _Transform):
        raise TypeError(
            "`model` is an optimizer, but not the one that `straight_through` returned. Pass the "
            "result of `straight_through` itself, without the wrappers around it."
        )
    return transform.rounding


def _drop_leaves_without_gradient(params: optax.Params, gradients: optax.Updates) -> optax.Params:
    """Drops the leaves that have no gradient, such as an Equinox module's functions and sizes."""

    def take(gradient: Any, parameter: Any) -> jax.Array | None:
        return None if gradient is None else jnp.asarray(parameter)

    return jax.tree.map(take, gradients, params, is_leaf=lambda x: x is None)


def _is_narrow(array: jax.Array) -> bool:
    """Tells whether an array would lose small updates, as with bfloat16's 8 bits of precision."""
    return jnp.issubdtype(array.dtype, jnp.floating) and array.dtype.itemsize < 4


def _widen(array: jax.Array) -> jax.Array:
    return array.astype(jnp.float32) if _is_narrow(array) else array


def _map_weights(function: Callable[..., Any], weights: list[Trainable], *others: Any) -> list[Any]:
    """Returns ``list(map(function, weights, *others))``, but traces `function` less often.

    Weights with equal shapes and recipes, such as those of repeated layers, share one trace, and
    small ones are stacked into one call.
    """

    def without_name(weight: Trainable) -> Trainable:
        if not isinstance(weight.rounding, Recipe):
            return weight
        # `site` names the weight's place in the model, and would make equal recipes differ.
        return dataclasses.replace(weight, rounding=dataclasses.replace(weight.rounding, site=""))

    return stacks.map_alike(function, [without_name(weight) for weight in weights], *others)


def _merge_user_changes(
    is_first_step: jax.Array, weights: Any, params: optax.Params, gradients: optax.Updates
) -> optax.Params:
    """Returns the float weights to train: the state's, unless the user has changed `params`.

    Args:
        is_first_step: whether this is the first update after `init`.
        weights: the state's float parameters, with a `Trainable` around each quantized one.
        params: the training loop's parameters, in the same pytree structure.
        gradients: their gradients. They only delay the work until after the backward pass.
    """
    state_leaves, structure = jax.tree.flatten(weights, is_trainable)
    param_leaves = structure.flatten_up_to(params)
    gradient_leaves = structure.flatten_up_to(gradients)
    # The quantized weights are merged together, so that they can share conditional branches.
    quantized_indices = [i for i, leaf in enumerate(state_leaves) if is_trainable(leaf)]
    # If equal shapes meet in one branch, their code is compiled once.
    quantized_indices.sort(key=lambda i: state_leaves[i].shape)
    merged_weights = _merge_quantized(
        is_first_step,
        [state_leaves[i] for i in quantized_indices],
        [param_leaves[i] for i in quantized_indices],
        [gradient_leaves[i] for i in quantized_indices],
    )
    merged = dict(zip(quantized_indices, merged_weights, strict=True))
    for i, leaf in enumerate(state_leaves):
        if i not in merged:
            merged[i] = _merge_unquantized(leaf, param_leaves[i])
    return structure.unflatten(merged[i] for i in range(len(state_leaves)))


def _merge_quantized(
    is_first_step: jax.Array,
    weights: list[Trainable],
    params: list[jax.Array],
    gradients: list[jax.Array],
) -> list[jax.Array]:
    """Returns the state's float weights, unless the user has replaced them before the first step.

    Between `init` and the first update, the user may have loaded pretrained weights into `params`,
    which must replace the state's w. If `params` merely hold Q(w), the more precise w must stay.
    `_adopt_in_first_step` tells these cases apart. The three lists have one entry for each weight.
    """
    # The comparison is not differentiable. For callers that differentiate the optimizer, the result
    # gets the derivatives of `params` in the first step, and of the state's weights afterward.
    gradient_sources = [
        jnp.where(is_first_step, parameter.astype(kept.weight.dtype), kept.weight)
        for kept, parameter in zip(weights, params, strict=True)
    ]
    state_floats = [kept.weight for kept in weights]
    state_floats, user_params = jax.lax.stop_gradient((state_floats, params))
    # Under `shard_map`, a branch's operands must vary over the same mesh axes as its results.
    state_floats = branches.vary_like(state_floats, gradient_sources)
    chosen = _adopt_in_first_step(is_first_step, weights, state_floats, user_params, gradients)
    return list(map(with_gradients_of, chosen, gradient_sources))


def _adopt_in_first_step(
    is_first_step: jax.Array,
    weights: list[Trainable],
    state_floats: list[jax.Array],
    user_params: list[jax.Array],
    gradients: list[jax.Array],
) -> list[jax.Array]:
    """Applies `_adopt` to each weight, at little cost in time and memory after the first step.

    `_adopt` replaces elements of `state_floats` with those that the user has set in `user_params`.
    It must quantize each weight for that, so later steps normally skip it by a conditional branch.
    `weights` supply only the quantizers, and `gradients` only delay the branches.
    """

    def adopt_part(part: slice, floats: list[jax.Array]) -> list[jax.Array]:
        kept = [
            dataclasses.replace(weight, weight=array)
            for weight, array in zip(weights[part], floats, strict=True)
        ]
        return _map_weights(functools.partial(_adopt, is_first_step), kept, user_params[part])

    # To branch, a GPU sends the condition to the host, which launches no kernel until it arrives.
    # For a small, unsharded model it is faster to run `_adopt` in every step.
    sizes = [array.size for array in state_floats]
    is_small = sum(sizes) <= _MOST_AT_ONCE and all(map(stacks.is_whole, state_floats))
    if is_small and accelerators.find_platform() == "gpu":
        return adopt_part(slice(None), state_floats)

    # Before the backward pass, the branches would add a copy of the floats to its peak memory.
    state_floats, user_params = _wait_for(
        jax.lax.stop_gradient(gradients), (state_floats, user_params)
    )
    # A branch needs all its operands in memory at once, so a large model takes several.
    chosen = []
    for part in _divide(sizes, _MOST_AT_ONCE):
        adopt = functools.partial(adopt_part, part)
        with notes.at_the_start():
            chosen += in_place.only_if(is_first_step, adopt, state_floats[part])
    return chosen


def _wait_for(gradients: list[jax.Array], arrays: Any) -> Any:
    """Returns the arrays, which the compiled program then uses only after all gradients exist."""
    if any(map(varying.axes_of, jax.tree.leaves((gradients, arrays)))):
        return arrays  # Under `shard_map`, a barrier would make each vary over the axes of all.
    _, arrays = jax.lax.optimization_barrier((gradients, arrays))
    return arrays


def _divide(sizes: list[int], limit: int) -> Iterator[slice]:
    """Splits indices into slices whose sizes sum to at most `limit`; a larger one stays alone.

    The sizes [3, 4, 9, 1] with the limit 8 give the slices 0:2, 2:3 and 3:4.
    """
    start, total = 0, 0
    for index, size in enumerate(sizes):
        if index > start and total + size > limit:
            yield slice(start, index)
            start, total = index, 0
        total += size
    if sizes:
        yield slice(start, len(sizes))


@jax.jit
def _adopt(is_first_step: jax.Array, kept: Trainable, parameter: jax.Array) -> jax.Array:
    """In the first step, replaces the stored floats wherever the parameter is not their Q(w).

    Such elements were set by the user after `init`, for example by loading pretrained weights.
    """
    given = parameter.astype(kept.weight.dtype)
    quantized = as_floats(kept).astype(parameter.dtype).astype(given.dtype)
    is_unchanged = jnp.abs(given - quantized) <= _REQUANTIZATION_RTOL * jnp.abs(quantized).max()
    return jnp.where(is_first_step & ~is_unchanged, given, kept.weight)


def _merge_unquantized(kept: jax.Array, parameter: jax.Array) -> jax.Array:
    """Returns the float32 master copy of an unquantized parameter.

    A half-precision parameter keeps the state's extra digits, unless it differs by more than its
    own precision, which means that the user has changed it.
    """
    if not _is_narrow(parameter):
        return parameter
    given, tolerance = _widen(parameter), float(jnp.finfo(parameter.dtype).eps) * jnp.abs(kept)
    return jnp.where(jnp.abs(given - kept) <= tolerance, kept, given)


def _straight_through_gradient(weight: Any, gradient: jax.Array) -> jax.Array:
    """Converts the quantized weight's gradient to the float weight's: zero where it is clipped."""
    if not is_trainable(weight):
        return _widen(gradient)
    gradient = gradient.astype(weight.weight.dtype)
    if not weight.rounding.quantizer.masks_gradients:
        return gradient

    def round_floats(floats: jax.Array) -> jax.Array:
        return as_floats(Trainable(floats, {}, {}, weight.rounding))

    # The clipping thresholds get no gradient, so the Jacobian is diagonal.
    _, slopes = jax.jvp(round_floats, (weight.weight,), (jnp.ones_like(weight.weight),))
    return gradient * slopes


def _find_update(
    weight: Any, target: jax.Array, change: jax.Array, parameter: jax.Array
) -> jax.Array:
    """Returns the update that takes a parameter to its target, such as Q(w) - params."""
    if not is_trainable(weight) and not _is_narrow(parameter):
        return change  # It equals its float copy, so the inner optimizer's update fits it too.
    return target.astype(parameter.dtype) - parameter


def _check_is_last() -> None:
    """Raises if an enclosing chain or outer step would modify this transform's updates."""

    def changes_updates(frame: FrameType) -> bool:
        # An enclosing `local_steps` would add its outer step; a chain may have later transforms.
        takes_outer_steps = frame.f_code is outer_loop.local_step.__code__
        return takes_outer_steps or bool(chain_order.list_later_transforms(frame))

    if any(map(changes_updates, chain_order.callers())):
        raise ValueError(
            "`straight_through` must wrap the whole optimizer, but another transform modifies "
            "its updates, and those changes would not reach the float weights. Move gossip and all "
            "other transforms inside it: `straight_through(optax.chain(...), ...)`."
        )
