"""Checks the batch normalization statistics that `pack_model` saves beside the weights.

Packing switches the layers of an NNX or Equinox module to their running statistics, so it refuses
statistics that are missing, or whose updates were lost. Elsewhere the caller chooses the mode, and
the statistics are known only by their names, so those checks only log.

A `ModuleFunction` holds an NNX or Equinox `module`, its `state`, and the adapter for its `library`.
A `marks.Norm` describes one batch normalization layer. `abridge` lists the first few names for a
message.
"""

from collections.abc import Iterator
from typing import Any

import jax.numpy as jnp

from ...guards import user_warnings
from ...jax_tools.trees import named_leaves
from .._tracing.recipes import abridge
from .._tracing.traced import is_weight
from ..modules import equinox_modules, marks
from ..modules.frameworks import ModuleFunction
from ..qat_transform import Rounding


def check_has_state(function: ModuleFunction) -> None:
    """Refuses a stateful Equinox module without its state."""
    is_left_out = function.library is equinox_modules and function.state is None
    if is_left_out and equinox_modules.has_state(function.module):
        raise ValueError(
            "the module keeps its statistics in an `equinox.nn.State`, which was not passed, so "
            "the packed model would lack them. Use `pack_model(model, state)`."
        )


def check_were_kept(
    function: ModuleFunction, params: dict[str, Any], rounding: Rounding | None
) -> None:
    """Refuses layers that were trained on batch statistics, but have initial running statistics.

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

    lost = [
        norm.path
        for norm in function.library.list_training_norms(function.module, function.state)
        if all(map(_is_initial, norm.statistics)) and has_used_batch_statistics(norm)
    ]
    if lost:
        raise ValueError(
            f"the running statistics of {abridge(lost)} were never updated, although training used "
            "the statistics of each batch, so the packed model would give other outputs. For NNX, "
            "call `nnx.update(model, state)` with the `nnx.BatchStat` variables of your training "
            "step; for Equinox, pass its last `State`. If the step dropped them, first run the "
            "model on some batches in training mode."
        )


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
