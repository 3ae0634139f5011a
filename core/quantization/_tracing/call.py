"""One call of a model's own code, in which nothing changes but the rounding of its weights.

Under `jax.jit` the code is traced whole, which lets the reader find attention. Elsewhere it runs
operation by operation (`eager`). Either way it runs once, and keeps its side effects (`effects`).
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from ...jax_tools import current_trace
from . import candidates, compiled, eager, lora_packed, objects, routers, sharding
from .arguments import is_array
from .cpu_rewrites.inlining import FlatProgram
from .cpu_rewrites.planner import make_planner
from .effects import Effects
from .float_weights import FloatWeight
from .lora import Adapters, list_factors, select_bypassed
from .operands import WeightView, is_tracked, list_views, map_views
from .plan import Decision, Parameter
from .reader.interpreter import Reader
from .reader.tracker import Tracker
from .reader.weight_table import WeightTable
from .stored import Stored
from .survey import Survey
from .traced import as_stored
from .trainable import Recipe
from .views import View


class Call:
    """Runs a function of weights, and evaluates its operations on them."""

    def __init__(self, weights: Mapping[str, Any], effects: Effects):
        """Takes the weights by path: each a `Parameter`, or a node that is quantized already."""
        self.effects = effects
        self.before_operation: Callable[[], None] = lambda: None
        """Is called between the operations of an eager call, which it may end by an exception."""
        self._parameters = {key: x for key, x in weights.items() if isinstance(x, Parameter)}
        decisions = {
            key: x.plan.find_for_call(x.name, x.value.shape) for key, x in self._parameters.items()
        }
        self._in_float = {
            key
            for key, x in self._parameters.items()
            if isinstance(decisions[key], str) or not x.plan.covers(x.name, x.value)
        }
        # A matrix that stays in float is followed only if it may belong to a LoRA adapter.
        self._weights = {
            key: x for key, x in weights.items() if key not in self._in_float or x.plan.merges_lora
        }
        self._undecided = {
            key: x
            for key, x in self._parameters.items()
            if not decisions[key] and key not in self._in_float
        }
        self._adapters: Adapters = {}
        self._float_weights: dict[str, FloatWeight] = {}
        self._survey = Survey(editions={key: x.plan.edition for key, x in self._undecided.items()})
        self._first_choices: dict[str, Decision] = {}  # by which undecided weights have run
        self._surveyed: dict[Any, Any] = {}  # jitted functions, by id and weights
        self._stored: dict[str, Stored] = {}
        self._views = {key: self._view(key) for key in self._weights}
        self._values: dict[int, Any] = {}  # of the tracers that left the function, by id

    def run(self, function: Callable[[dict[str, Any]], Any], *, is_eager: bool) -> None:
        """Calls a function with a stand-in for each weight that may be rounded."""
        if is_eager:
            self._run_eagerly(function)
            return

        def capture(*arrays: Any) -> list[Any]:
            return self.effects.capture(
                lambda: function(dict(zip(self._views, arrays, strict=True)))
            )

        views = [*self._views.values()]
        with jax.check_tracer_leaks(False):  # `effects` keeps them until they have values
            closed = jax.make_jaxpr(capture)(*(view.like for view in views))
        if self._undecided:
            self._search(*self._with_other_matrices(closed))
        if lora_packed.find_merged(self._stored):
            weights = self._parameters | self._stored
            lora_packed.check_call(*self._with_other_matrices(closed), weights)
        self._observe_with_adapters(closed, views)
        bypassed = select_bypassed(self._adapters)
        plain = {key for key in self._views if key in self._in_float or self.leaves_in_float(key)}
        plain -= {*list_factors(bypassed)}
        operands = [x.floats if x.name in plain else self._round(x) for x in views]
        # Only a compiler can drop the quantization of whole stacks that these replace.
        float_weights = {} if current_trace.is_eager() else self._float_weights
        table = WeightTable(self._stored, float_weights, adapters=bypassed)
        reader = compiled.make_reader(table, make_planner())
        values = reader.evaluate(closed, operands)
        self._values = dict(zip(map(id, self.effects.tracers), values, strict=True))

    def decide(self, *, has_inputs: bool = True) -> bool:
        """Records how new weights are rounded; returns whether the call has rounded them so."""
        # A penalty on the weights, say, tells nothing about their products.
        if not has_inputs and not self._stored and not any(map(self.is_in_use, self._undecided)):
            return True
        choices = {key: self._propose(key) for key in self._first_choices}
        plans = {id(x.plan): x.plan for x in map(self._undecided.__getitem__, choices)}
        for plan in plans.values():
            own = {key: x for key in choices if (x := self._undecided[key]).plan is plan}
            plan.record({(x.name, x.value.shape): choices[key] for key, x in own.items()})
            plan.log_hidden_uses(self._survey, {key: x.name for key, x in own.items()})
        return all(
            first == choices[key] or (isinstance(first, str) and isinstance(choices[key], str))
            for key, first in self._first_choices.items()
        )

    def finish(self) -> Any:
        """Returns the outputs, and completes the side effects."""
        values = {key: functools.partial(self.as_array, x) for key, x in self._values.items()}
        return self.effects.commit(values)

    def find_origin(self, array: Any) -> str | None:
        """Returns the path of the weight that an array of the function is, unchanged; else None."""
        is_eager = isinstance(array, eager.WeightTracer)
        return self._find_origin(array.weight if is_eager else self._values.get(id(array)))

    def is_in_use(self, key: str) -> bool:
        """Tells whether a weight is rounded, or has been multiplied or looked up in this call."""
        if key not in self._undecided:
            return key in self._weights and key not in self._in_float
        return any(use.axes or candidates.is_lookup(use) for use in self._survey.uses.get(key, ()))

    def leaves_in_float(self, key: str) -> bool:
        """Tells whether this call has found a reason not to round a new weight."""
        return isinstance(self._first_choices.get(key), str)

    def is_rounded(self, key: str) -> bool:
        """Tells whether the function sees other values of a weight than its floats."""
        return key in self._stored or (key not in self._undecided and self.is_in_use(key))

    def needs(self, operands: Sequence[Any]) -> bool:
        """See `Evaluator.needs`."""
        self.before_operation()
        return any(map(self._survey.find_table, operands))

    def evaluate(self, closed: Any, operands: Sequence[Any]) -> list[Any]:
        """See `Evaluator.evaluate`."""
        tables = self._observe(closed, operands)
        rounded = map_views(self._round, operands)
        results = compiled.evaluate(closed, rounded, self._stored)
        for place, table in tables.items():
            self._survey.add_rows(results[place], table)
        return results

    def as_array(self, value: Any) -> Any:
        """See `Evaluator.as_array`."""
        (rounded,) = map_views(self._round, [value])
        return WeightTable(self._stored).as_array(rounded)

    def export(self, value: Any) -> Any:
        """See `Evaluator.export`. A method that writes a checkpoint must get the floats."""
        weight = self._weights.get(self._find_origin(value) or "")
        return weight.value if isinstance(weight, Parameter) else self.as_array(value)

    def _run_eagerly(self, function: Callable[[dict[str, Any]], Any]) -> None:
        with eager.tracking(self) as trace:
            arrays = {key: eager.WeightTracer(trace, x) for key, x in self._views.items()}
            matrices = arrays | self._list_other_matrices()
            # A single matrix is no router, and has no adapter.
            searches = bool(self._undecided) and len(matrices) > 1
            recorder = trace.record([*matrices.values()]) if searches else contextlib.nullcontext()
            with recorder as recording:
                tracers = self.effects.capture(lambda: function(arrays))
        self._values = {id(tracer): tracer.weight for tracer in tracers}
        if recording is not None and self._first_choices:
            self._search(recording.as_program(), [*matrices])

    def _find_origin(self, value: Any) -> str | None:
        if not isinstance(value, WeightView):
            return None
        like = self._views[value.name].like
        return value.name if value.like.dtype == like.dtype and value.is_whole(like.shape) else None

    def _view(self, key: str) -> WeightView:
        weight = self._weights[key]
        if isinstance(weight, Parameter):
            has_floats = key in self._undecided or key in self._in_float
            floats = jnp.asarray(weight.value) if has_floats else None
            return WeightView(key, View.whole(weight.value.shape), jax.typeof(weight.value), floats)
        stored = self._stored[key] = as_stored(weight)
        like = jax.typeof(sharding.type_of(stored))
        return WeightView(key, View.whole(stored.shape), like, None)

    def _round(self, view: WeightView) -> WeightView:
        """Rounds the weight of a view, once, unless it is in float so far."""
        if view.name not in self._stored:
            parameter, decision = self._weights[view.name], self._find_decision(view.name)
            if decision is None or isinstance(decision, str):
                return view
            if isinstance(decision, Recipe):
                weight = self._float_weight(view.name, decision)
                self._float_weights |= {} if parameter.clips else {view.name: weight}
                merged = parameter._replace(value=weight.merge()).with_rounding(decision)
                self._stored[view.name] = weight.for_training(merged.round())
            else:
                self._stored[view.name] = parameter.with_rounding(decision).round()
        return dataclasses.replace(view, floats=None)

    def _find_decision(self, key: str) -> Decision | None:
        parameter = self._parameters[key]
        if key in self._undecided:
            return parameter.plan.as_applied(parameter.name, self._first_choices.get(key))
        return parameter.decision

    def _float_weight(self, key: str, recipe: Recipe) -> FloatWeight:
        adapter, update = self._adapters.get(key), None
        if adapter is not None:
            down, up = self._parameters[adapter.down], self._parameters[adapter.up]
            update = adapter.make_update(down.value, up.value)
        return FloatWeight(self._parameters[key].value, update, recipe)

    def _list_other_matrices(self) -> dict[str, Any]:
        """Returns the matrices that stay in float, and reach the function as they are."""
        others = {key: x.value for key, x in self._parameters.items() if key not in self._views}
        return {key: x for key, x in others.items() if isinstance(x, jax.Array)}

    def _with_other_matrices(self, closed: Any) -> tuple[FlatProgram, list[str]]:
        """Returns a call as a program of all its matrices, also those that it has closed over."""
        keys = {id(x): key for key, x in self._list_other_matrices().items()}
        constants = dict(zip(closed.constvars, closed.consts, strict=True))
        matrices = {variable: keys[id(x)] for variable, x in constants.items() if id(x) in keys}
        constants = {variable: x for variable, x in constants.items() if variable not in matrices}
        inputs = [*closed.invars, *matrices]
        program = FlatProgram([*constants], [*constants.values()], inputs, closed.eqns, [])
        return program, [*self._views, *matrices.values()]

    def _search(self, program: FlatProgram, keys: Sequence[str]) -> None:
        """Looks for routers and LoRA adapters; `keys` are those of the program's arguments."""
        edition = max(x.plan.edition for x in self._undecided.values())
        self._survey.routers.update(routers.find_routers(program, keys, edition))
        matrices = {place: key for place, key in enumerate(keys) if key in self._parameters}
        plans = {id(x.plan.lora): x.plan.lora for x in self._undecided.values()}.values()
        has_begun_to_merge = [lora.notice(program, matrices) for lora in plans if lora is not None]
        # The call has not followed the adapters' matrices, so it begins again.
        if any(has_begun_to_merge) and not self.effects.has_iterators:
            raise eager.NeedsTracing

    def _observe_with_adapters(self, closed: Any, views: Sequence[WeightView]) -> None:
        """Surveys a whole call, and finds the LoRA adapters that it must merge."""
        tracked = {key: x for key, x in self._parameters.items() if x.plan.merges_lora}
        lora = next((x.plan.lora for x in tracked.values()), None)
        if lora is None or not tracked.keys() <= self._views.keys():  # see `_search`
            self._observe(closed, views)
            return
        survey = Survey(editions={key: x.plan.edition for key, x in tracked.items()})

        def search(*arrays: Any) -> None:
            operands = [
                dataclasses.replace(view, floats=array) if view.name in tracked else array
                for view, array in zip(views, arrays, strict=True)
            ]
            Reader(Tracker.for_survey(survey)).arrays_of(closed, operands)

        with jax.check_tracer_leaks(False):  # uses keep their operands, for the shapes
            jax.make_jaxpr(search)(*(view.like for view in views))
        paths = {key: x.name for key, x in tracked.items()}
        self._adapters = lora.find(survey, {k: x.value.shape for k, x in tracked.items()}, paths)
        lora.warn_if_missed(closed, [view.name for view in views], self._adapters, paths)
        self._survey.add_factors(list_factors(self._adapters))
        self._observe(closed, views)
        decisions = {key: self._find_decision(key) for key in self._adapters}
        self._adapters = lora.record(self._adapters, decisions, paths)

    def _observe(self, closed: Any, operands: Sequence[Any]) -> dict[int, str]:
        """Surveys a jaxpr for undecided weights; returns the tables of its outputs, by place."""
        views, survey = list_views(operands), self._survey
        names = [view.name for view in views if view.name in self._undecided]
        if not names and not any(map(survey.find_table, operands)):
            return {}
        # A loop that generates calls one jitted step again and again.
        if (step := compiled.find_jitted(closed, operands)) is not None:
            if (id(step), *names) in self._surveyed:
                return {}
            self._surveyed[id(step), *names] = step
        tables = {}

        def run(*arrays: Any) -> None:
            floats = iter(arrays)
            given = map_views(lambda x: dataclasses.replace(x, floats=next(floats)), operands)
            bypassed = select_bypassed(self._adapters)
            reader = Reader(Tracker.for_survey(survey, bypassed))
            for place, output in enumerate(reader.evaluate(closed, given)):
                if isinstance(output, WeightView) and candidates.picks_rows(output.view):
                    reader.tracker.as_array(output)  # a lookup, even if its row is only returned
                elif not is_tracked(output) and survey.find_table(output) in self._undecided:
                    tables[place] = survey.find_table(output)

        with jax.check_tracer_leaks(False):  # uses keep their operands, for the shapes
            jax.make_jaxpr(run)(*(view.like for view in views))
        for name in names:
            if name in survey.uses and name not in self._first_choices:
                self._first_choices[name] = self._propose(name)
        return tables

    def _propose(self, key: str) -> Decision:
        value, plan, name, *_ = self._undecided[key]
        return plan.propose(name, value.shape, self._survey, key)


def run_call(
    weights: Mapping[str, Any],
    arguments: Any,
    function: Callable[[Call, dict[str, Any]], Any],
    review: Callable[[Call], None] = lambda call: None,
    module: Any = None,
) -> Any:
    """Calls a function with rounded weights, and returns its outputs.

    Args:
        weights: see `Call`.
        arguments: the objects that the function takes, and may change.
        function: takes the call, and the arrays to use in place of weights.
        review: sees the call before it is finished. An exception undoes the call.
        module: a further object that the function may change.
    """
    # An adapter shows only after its base weight was used, so merging needs the whole program.
    plans = {id(x.plan): x.plan for x in weights.values() if isinstance(x, Parameter)}.values()
    merges_lora = any(plan.merges_lora for plan in plans)
    has_merged_lora = not lora_packed.list_merged_factors(weights).isdisjoint(weights)
    is_eager = current_trace.is_eager() and not merges_lora and not has_merged_lora
    for plan in plans:
        own = (x for x in weights.values() if isinstance(x, Parameter) and x.plan is plan)
        plan.note_call({x.name: x.value for x in own})
    has_inputs = any(map(is_array, objects.walk(arguments)))
    errors: list[BaseException] = []

    def run(call: Call, arrays: dict[str, Any]) -> Any:
        try:
            return function(call, arrays)
        except (Exception, KeyboardInterrupt, SystemExit) as error:
            errors.append(error)  # what the function has done until then stays done
            return None

    while True:
        call = Call(weights, Effects(module, arguments, may_restart=True))
        try:
            call.run(functools.partial(run, call), is_eager=is_eager)
            review(call)
            is_consistent = bool(errors) or call.decide(has_inputs=has_inputs)
        except eager.NeedsTracing:
            call.effects.undo()
            is_eager = False
            continue
        except BaseException:
            call.effects.undo()
            raise
        # An eager call cannot look ahead: a small table may turn out to be the output layer too.
        # Then the call is repeated, which would however lose the items of an iterator.
        if is_consistent or call.effects.has_iterators:
            break
        call.effects.undo()
    outputs = call.finish()
    if errors:
        raise errors.pop()
    return outputs
