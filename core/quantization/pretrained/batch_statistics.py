"""Checks the batch normalization statistics that `pack_model` saves beside the weights.

The statistics are known only by their names, so these checks log, and never raise.
"""

from collections.abc import Iterator
from typing import Any

import jax.numpy as jnp

from ...guards import user_warnings
from ...jax_tools.trees import named_leaves
from .._tracing.recipes import abridge
from .._tracing.traced import is_weight


def log_extra_axis(params: Any) -> None:
    """Logs statistics that have one more axis than their layer's scale or bias.

    That axis probably indexes replicas, but a layer may also keep statistics for each domain.
    """
    arrays = dict(named_leaves(params, is_weight))
    shapes = {name: getattr(array, "shape", ()) for name, array in arrays.items()}
    for name, _ in _list_statistics(arrays):
        layer = name.removeprefix("batch_stats/").removesuffix("mean")
        siblings = (f"{root}{layer}{x}" for root in ("params/", "") for x in ("scale", "bias"))
        shape = shapes[name]
        if len(shape) > 1 and shape[1:] in map(shapes.get, siblings):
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


def _list_statistics(arrays: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yields the paths of each layer's `mean` and `var`, as Flax's batch norms name them."""
    for name in arrays:
        variance = name.removesuffix("mean") + "var"
        if name.rpartition("/")[2] == "mean" and variance in arrays:
            yield name, variance
