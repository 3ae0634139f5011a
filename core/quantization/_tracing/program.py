"""A function of named parameters, traced to a jaxpr, which `Reader` evaluates.

A spec is the `PartitionSpec` of a parameter that is one device's shard of a full weight.
"""

import collections
import dataclasses
import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
from jax.sharding import PartitionSpec

from ...jax_tools.trees import named_leaves
from . import all_gathers, sharding, shards
from .cpu_rewrites.planner import make_planner
from .editions import CURRENT_EDITION, Edition
from .float_weights import FloatWeights
from .lora import Adapters, list_factors, select_bypassed
from .operands import WeightView
from .products import Rounding, Use
from .reader.interpreter import Reader
from .reader.tracker import Notes, Tracker
from .reader.weight_table import WeightTable
from .stored import Stored, is_stored
from .survey import Survey
from .views import View


@dataclasses.dataclass(frozen=True)
class Program:
    """A traced function of parameters and inputs."""

    jaxpr: Any
    names: list[str]  # of the parameters
    outputs: Any  # the tree of their shapes
    # How those parameters are split that are shards of a weight; see `all_gathers`.
    specs: Mapping[str, PartitionSpec] = dataclasses.field(default_factory=dict)
    adapters: Adapters = dataclasses.field(default_factory=dict)  # merged into their base weights

    @classmethod
    def of(cls, function: Callable[..., Any], params: Any, inputs: Sequence[Any]) -> "Program":
        """Traces `function`, to which a stored weight appears as an array."""

        def as_array(leaf: Any) -> Any:
            return sharding.type_of(leaf) if is_stored(leaf) else leaf

        as_arrays = jax.tree.map(as_array, params, is_leaf=is_stored)
        names = [name for name, _ in named_leaves(as_arrays)]
        if repeated := [name for name, number in collections.Counter(names).items() if number > 1]:
            raise ValueError(
                f"every leaf of `params` must have a unique path, but {repeated[0]} occurs more "
                "than once. Rename one of the keys."
            )
        closed, shapes = jax.make_jaxpr(function, return_shape=True)(as_arrays, *inputs)
        return cls(closed, names, shapes)

    def run(
        self,
        leaves: Sequence[Any],
        inputs: Sequence[Any],
        *,
        rounding: Callable[[Use, Stored], Rounding] = lambda *_: (None, {}),
        watched: Collection[str] = (),
        watch: Callable[[Use, Notes], Notes] = lambda use, notes: notes,
        notes: Notes | None = None,
        merge: Callable[[Any, Any], Any] | None = None,
        survey: Survey | None = None,
        native_attention: bool = False,
        float_weights: FloatWeights | None = None,
    ) -> tuple[Any, Notes]:
        """Evaluates the jaxpr with a `Reader`; returns its outputs and the final `notes`.

        Args:
            leaves: the parameters, as arrays or as `Stored` weights with a layout. For a sharded
                parameter, the `Stored` is the full weight.
            inputs: the remaining arguments.
            rounding: a function that returns the input quantizer and clipping thresholds for a use.
            watched: the names of the weights whose uses are passed to `watch`.
            watch: a function ``(use, notes) -> notes``. It must keep the shapes of the notes, since
                loops carry them.
            notes: the initial state of `watch`.
            merge: a function that combines an array of the notes from before a `shard_map` with the
                stack of its values on all devices.
            survey: a `Survey` to record evidence that a watched parameter is a mask or buffer.
            native_attention: whether attention runs in the native kernel on a CPU.
            float_weights: the float originals of weights that may be quantized layer by layer.
        """
        named = dict(zip(self.names, leaves, strict=True))
        stored = {name: leaf for name, leaf in named.items() if is_stored(leaf)}
        # These LoRA adapters are merged into their weights already. The reader tracks their
        # factors too, so that it can keep the model from adding them a second time.
        bypassed = select_bypassed(self.adapters)
        tracked_names = {*stored, *watched, *list_factors(bypassed)}
        # A tracked parameter becomes a `WeightView`, which has no float values if it is quantized.
        arguments = []
        for (name, leaf), like in zip(named.items(), self.jaxpr.in_avals, strict=False):
            if name in tracked_names:
                floats = None if name in stored else leaf
                arguments.append(WeightView(name, self._view(name, like.shape), like, floats))
            else:
                arguments.append(leaf)

        def observe(use: Use, notes: Notes) -> Notes:
            return watch(use, notes) if use.name in watched else notes

        planner = make_planner() if native_attention else None
        editions = {} if survey is None else survey.editions
        weights = WeightTable(stored, float_weights or {}, bypassed, editions)
        tracker = Tracker(weights, rounding, observe, notes or {}, merge, survey)
        reader = Reader(tracker, planner)
        outputs = reader.arrays_of(self.jaxpr, [*arguments, *jax.tree.leaves(inputs)])
        return jax.tree.unflatten(jax.tree.structure(self.outputs), outputs), tracker.notes

    def survey(
        self,
        leaves: Sequence[Any],
        inputs: Sequence[Any],
        names: Collection[str],
        edition: Edition = CURRENT_EDITION,
    ) -> Survey:
        """Finds the uses of the named weights in program order, by abstract evaluation."""
        survey = Survey(editions=dict.fromkeys(names, edition))
        # The factors A and B of merged LoRA adapters stay in float.
        survey.add_factors(list_factors(self.adapters))
        run = functools.partial(self.run, watched=names, watch=survey.add_use, survey=survey)
        shapes = [sharding.type_of(x) if is_stored(x) else x for x in leaves]
        with jax.check_tracer_leaks(False):  # uses keep their operands, for the shapes
            jax.eval_shape(run, shapes, inputs)
        return survey

    def _view(self, name: str, shape: Sequence[int]) -> View:
        """Returns the view of the full weight that a parameter holds: all of it, or a shard."""
        spec = self.specs.get(name)
        full_view = View.whole(all_gathers.whole_shape(shape, spec))
        view = full_view if spec is None else shards.view_shard(full_view, spec)
        assert view is not None
        return view
