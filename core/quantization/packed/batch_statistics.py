"""Checks the batch normalization statistics that `pack_model` saves beside the weights.

A Linen model that has statistics is packed with them. Packing switches the layers of an NNX or
Equinox module to their running statistics, so it refuses those that training has left unchanged
and that inference would read. Checks that know statistics only by their names merely log.

A `ModuleFunction` holds an NNX or Equinox `module`, its `state`, and the adapter for its `library`.
A `marks.Norm` describes one batch normalization layer. `abridge` lists the first few names for a
message.
"""

import inspect
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
from jax.interpreters import partial_eval

from ...guards import user_warnings
from ...jax_tools.trees import named_leaves
from .._tracing.arguments import is_array, split_static
from .._tracing.recipes import abridge
from .._tracing.traced import is_weight
from ..modules import equinox_states, marks, seen_calls
from ..modules.frameworks import ModuleFunction
from ..qat_transform import Rounding


def check_linen_has_them(params: Any, *, needs_statistics: bool) -> None:
    """Refuses the arrays of a Linen model, if they lack the statistics that its calls had."""
    arrays = dict(named_leaves(params, is_weight))
    has_any = seen_calls.has_statistics(params) or any(_list_statistics(arrays))
    if needs_statistics and not has_any:
        raise ValueError(
            'the model has batch statistics, but the collection "batch_stats" was not passed, so '
            'the packed model would lack them. Use `pack_model(model, {"params": ..., '
            '"batch_stats": ...})`, or for `straight_through`, `pack_model(tx, opt_state, '
            'module=model, variables={"batch_stats": ...})`.'
        )


def check_has_state(function: ModuleFunction) -> None:
    """Refuses a stateful Equinox module without its state."""
    if function.state is None and function.library.has_state(function.module):
        raise ValueError(
            "the module keeps its statistics in an `equinox.nn.State`, which was not passed, so "
            "the packed model would lack them. Use `pack_model(model, state)`."
        )


def check_were_kept(
    function: ModuleFunction, params: dict[str, Any], rounding: Rounding | None
) -> None:
    """Refuses layers that were trained on batch statistics, whose updates were dropped.

    Args:
        function: the module, in the mode in which it was passed.
        params: its trained arrays, by path.
        rounding: the record of the `straight_through` optimizer that trained them, if any.
    """

    def has_used_batch_statistics(norm: marks.Norm) -> bool:
        """Whether training ran this layer on batch statistics, not on its running ones."""
        if norm.is_updated is not None:  # recorded by a call of the quantized module
            return norm.is_updated
        # Otherwise, infer it. A bias whose entries are all equal has not been trained, even with
        # weight decay, so the layer was not used.
        bias = params.get(marks.extend(norm.path, "bias"))
        if bias is None or bias.min() == bias.max():
            return False
        if rounding is None:
            return True
        # A call can switch a layer in training mode to its running statistics. The traced model
        # then reads an array that is no parameter, and has the shape of the bias.
        reads_running_statistics = bias.shape in rounding.list_read_shapes()
        return not reads_running_statistics

    # What the calls of the module or of its parts have shown, by the part's path and the method.
    calls, before_training = {}, set()
    for path, part in function.library.list_modules(function.module):
        if own := vars(part).get(marks.MARK):
            before_training |= own.plan.statistics_before_training.get(own.path, set())
            calls |= {(path, key[1]): x for key, x in own.plan.calls.items() if key[0] == own.path}
    if rounding is not None:
        before_training |= rounding.vectors_before_training
        # This assumes that its function only calls the module. If not, tracing the call fails.
        arguments = equinox_states.without_states((rounding.inputs, {}))
        calls["", "__call__"] = seen_calls.as_shapes(arguments)

    def is_untrained(norm: marks.Norm) -> bool:
        vectors = seen_calls.take_fingerprints(x for x in norm.statistics if jnp.ndim(x))
        is_unchanged = bool(vectors) and vectors <= before_training
        return is_unchanged or all(map(_is_initial, norm.statistics))

    norms = function.library.list_training_norms(function.module, function.state)
    lost = [norm for norm in norms if is_untrained(norm) and has_used_batch_statistics(norm)]
    read = _find_read_norms(function, norms, calls) if lost else set()
    if names := [norm.path for norm in lost if norm.path in read]:
        raise ValueError(
            f"the running statistics of {abridge(names)} were never updated in training, "
            "although it used the statistics of each batch, so the packed model would give "
            "other outputs. For NNX, call `nnx.update(model, state)` with the `nnx.BatchStat` "
            "variables of your training step; for Equinox, pass its last `State`. If the step "
            "dropped them, first run the model on some batches in training mode. To keep them "
            "as they are, pack the module in inference mode."
        )


def _find_read_norms(
    function: ModuleFunction, norms: list[marks.Norm], calls: dict[tuple[str, str], Any]
) -> set[str]:
    """Returns the paths of the layers whose running statistics the packed module may read.

    A layer that always normalizes by its batch reads none. That shows when `calls`, the arguments
    by module path and method, are traced again in inference mode. Without that proof, all may.
    """
    if not calls or None in calls.values():
        return {norm.path for norm in norms}
    arrays = function.take_arrays()
    norm_of = {id(x): norm.path for norm in norms for x in norm.statistics}
    statistics = {name: arrays[name] for name in sorted(arrays) if id(arrays[name]) in norm_of}
    shapes, complete = split_static([*calls.values()])

    def run(statistics: dict[str, Any], shapes: Any) -> list[Any]:
        library, outputs = function.library, []

        def fill(leaf: Any) -> Any:
            is_state = isinstance(leaf, str) and leaf == seen_calls.STATE
            return function.bind_state(arrays | statistics) if is_state else leaf

        for (path, name), (inputs, keywords) in zip(calls, complete(shapes), strict=True):
            # A flag such as `train` may select the mode, so each call also runs with the opposite.
            for flips in False, True:
                module = library.for_inference(library.copy_in_float(function.module, statistics))
                method = getattr(dict(library.list_modules(module))[path], name)
                bound = inspect.signature(method).bind(*inputs, **keywords)
                bound.apply_defaults()
                given = bound.args, bound.kwargs
                if flips:
                    given = jax.tree.map(lambda x: not x if isinstance(x, bool) else x, given)
                filled_inputs, filled_keywords = jax.tree.map(fill, given)
                outputs.append(method(*filled_inputs, **filled_keywords))
        return [*filter(is_array, jax.tree.leaves(equinox_states.without_states(outputs)))]

    axes = [(name, 1) for name in {*jax.tree.leaves([norm.axis_name for norm in norms])}]
    try:
        jaxpr = jax.make_jaxpr(run, axis_env=axes)(statistics, shapes)
    except Exception:  # The user's code need not run in this mode, or outside its transformations.
        return {norm.path for norm in norms}
    _, is_read = partial_eval.dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
    # The statistics are the first arguments.
    return {norm_of[id(x)] for x, read in zip(statistics.values(), is_read, strict=False) if read}


def log_extra_axis(params: Any) -> None:
    """Logs statistics that have one more axis than their layer's scale or bias.

    That axis probably indexes replicas, but a layer may also keep statistics for each domain.
    """
    arrays = dict(named_leaves(params, is_weight))
    shapes = {name: getattr(array, "shape", ()) for name, array in arrays.items()}
    for name, _ in _list_statistics(arrays):
        # Linen has "batch_stats/layer/mean" and "params/layer/scale"; NNX has neither prefix.
        layer = name.removeprefix("batch_stats/").removesuffix("mean")
        parameter_shapes = [
            shapes.get(f"{prefix}{layer}{parameter}")
            for prefix in ("params/", "")
            for parameter in ("scale", "bias")
        ]
        shape = shapes[name]
        if len(shape) > 1 and shape[1:] in parameter_shapes:
            user_warnings.log(
                f"{name} has the shape {shape}, but its layer's parameters have {shape[1:]}. If "
                "the leading axis indexes replicas, average them with `gossamer.average`, and call "
                "`pack_model` again."
            )
            return  # The other layers would repeat it.


def log_if_initial(params: Any) -> None:
    """Logs statistics that still have their initial values; a layer may also never update them."""
    arrays = dict(named_leaves(params, is_weight))
    initial = [
        mean
        for mean, variance in _list_statistics(arrays)
        if jnp.all(arrays[mean] == 0) and jnp.all(arrays[variance] == 1)
    ]
    if initial:
        user_warnings.log(
            "`pack_model` saves batch statistics that have their initial values: "
            f"{abridge(initial)}. If you trained the state from `nnx.split`, first call "
            "`nnx.update(model, state)`. For Linen, pass the trained `batch_stats` as `variables`."
        )


def _is_initial(statistic: Any) -> bool:
    """Tells whether a mean, a variance or a counter is all zeros or all ones, as it starts."""
    return bool(jnp.all(statistic == 0) | jnp.all(statistic == 1))


def _list_statistics(arrays: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yields the paths of each layer's `mean` and `var`, as Flax's batch norms name them."""
    for name in arrays:
        variance = name.removesuffix("mean") + "var"
        if name.rpartition("/")[2] == "mean" and variance in arrays:
            yield name, variance
