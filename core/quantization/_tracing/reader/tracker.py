"""The state of one pass over a jaxpr, which reports each use of a weight to an observer."""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax.numpy as jnp

from ..lora import Adapters
from ..operands import (
    Concatenation,
    WeightView,
    list_views,
)
from ..products import Rounding, Use
from ..stored import Stored
from ..survey import Survey
from .weight_table import WeightTable

Notes = dict[str, Any]
"""The observer's state, a pytree of arrays, which loops and branches carry."""


@dataclasses.dataclass
class Tracker:
    """The weights of a jaxpr, how their inputs are quantized, and who observes their uses.

    A nested jaxpr that JAX traces anew gets a copy, whose `notes` its caller takes over.
    """

    weights: WeightTable
    rounding: Callable[[Use, Stored], Rounding] = lambda *_: (None, {})
    """Returns the input quantizer and the clipping thresholds of a use."""
    watch: Callable[[Use, Notes], Notes] = lambda use, notes: notes
    """The observer, which is called at each use and accumulates what it sees in `notes`."""
    notes: Notes = dataclasses.field(default_factory=dict)
    merge: Callable[[Any, Any], Any] | None = None
    """Combines an array of the notes from before a `shard_map` with its values on all devices."""
    survey: Survey | None = None
    opens_kernels: bool = False
    """Set inside an alternative to a reference, where native kernels must not hide matmuls."""

    @classmethod
    def for_survey(cls, survey: Survey, adapters: Adapters | None = None) -> "Tracker":
        """Returns a tracker of float weights that records all their uses in `survey`."""
        weights = WeightTable({}, adapters=adapters or {}, editions=survey.editions)
        return cls(weights, watch=survey.add_use, survey=survey)

    def with_weights(self, **changes: Any) -> "Tracker":
        """Returns a copy in which some fields of `weights` are replaced."""
        return dataclasses.replace(self, weights=dataclasses.replace(self.weights, **changes))

    def report(self, use: Use) -> None:
        """Shows a use of a weight to the observer."""
        self.notes = self.watch(use, self.notes)

    def as_array(self, value: Any, *, is_looked_up: bool = False) -> Any:
        """Returns a weight as a float array and reports that use; other values pass through.

        This serves every use but a matmul. `is_looked_up` reports it as an embedding lookup.
        """
        if isinstance(value, Concatenation):
            return jnp.concatenate([*map(self.as_array, value.parts)], value.axis)
        if isinstance(value, WeightView) and not value.dropout:  # DropConnect has reported it.
            self.report(Use(value.name, value.view, is_looked_up=is_looked_up))
        return self.weights.as_array(value)

    def outputs_as_arrays(self, outputs: Sequence[Any], arguments: Sequence[Any]) -> list[Any]:
        """Converts the weights among the outputs of a jaxpr to float arrays.

        A conversion normally counts as a use of the weight. Returning one of the `arguments`
        unchanged does not, since Flax NNX returns the whole state of a module, used or not.
        """
        if self.survey is not None:
            _report_outputs(self.survey, outputs, arguments)
        argument_ids = {*map(id, arguments)}
        arrays = []
        for output in outputs:
            if id(output) in argument_ids and self.weights.tracks_indirectly(output):
                arrays.append(self.weights.as_array(output))
            else:
                arrays.append(self.as_array(output))
        return arrays


Evaluate = Callable[[Tracker, Any, Sequence[Any]], list[Any]]
"""``(tracker, jaxpr, arguments) -> outputs``; weights stay tracked. It closes over no array."""
Call = Callable[..., Any]
"""``(function, *operands) -> result``, which interprets a function on arrays and weights."""


def _report_outputs(survey: Survey, outputs: Sequence[Any], arguments: Sequence[Any]) -> None:
    """Tells the search for LoRA adapters what a jaxpr returns.

    For that search, returning a matmul's result is a use of it, but handing back a weight is not.
    """
    survey.add_outputs(outputs)
    argument_ids = {*map(id, arguments)}
    for output in outputs:
        if not isinstance(output, WeightView) or id(output) in argument_ids:
            continue
        # A weight comes out of a checkpoint, loop or branch as a new object with the same view.
        if any(output.view is argument.view for argument in list_views(arguments)):
            survey.add_return(output.name)
