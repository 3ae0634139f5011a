"""Quantized modules of flax nnx; see `marks`.

Their variables are those of the float module. Each learned clip is a further `Clip` beside its
weight, such as ``kernel_input_clip_low`` beside ``kernel``. Packed weights are values of their
`Param`.
"""

import contextlib
import functools
import sys
import threading
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from flax.nnx import reprlib

from ...guards import user_warnings
from .._tracing import objects
from .._tracing.arguments import is_array, is_key
from .._tracing.call import Call
from .._tracing.plan import CLIP_PREFIXES, Plan
from .._tracing.traced import is_weight
from ..quantizer import Params
from . import marks, method_calls, methods, seen_calls
from .marks import MARK, Mark

# What belongs to one process or one call, and not to the model.
_TRANSIENT = nnx.RngState, nnx.Cache, nnx.Intermediate
_ZERO_CACHES = (
    "The module's `nnx.Cache` variables are abstract (shapes only), and model files do not store "
    "caches, so they were filled with zeros. If they should hold precomputed tables, create the "
    "module without `eval_shape`."
)
_AXIS_NAMES, _SET_ASIDE = "out_sharding", "out_sharding_of_floats"  # metadata of a variable

# The copies on which methods are running, by the id of their module. A callback knows only the
# module, on which it may set a flag or read a counter.
_RUNNING: dict[int, list[Any]] = {}
_RUNNING_LOCK = threading.Lock()


class Clip(nnx.Param):
    """A learned number of the rounding of a weight, or of its inputs."""


class _Place(NamedTuple):
    """Where a module, container, variable or array lies in a model."""

    node: Any
    path: str = ""
    mark: Mark | None = None  # its own, or that which follows from the nearest one above it
    owners: tuple[Any, ...] = ()  # from the model down to its container
    key: Any = None  # in its container


def take_arrays(module: Any, *, only_trained: bool = False) -> dict[str, Any]:
    """See `Library.take_arrays`."""
    arrays = {} if only_trained else {x.path: x.node for x in _list_buffers(module)}
    for variable, path, *_ in _list_variables(module):
        is_wanted = isinstance(variable, nnx.Param) or not only_trained
        value = variable.get_raw_value()
        if is_wanted and not isinstance(variable, _TRANSIENT) and not is_key(value):
            arrays[path] = value
    return {path: x for path, x in arrays.items() if is_array(x) or not only_trained}


def find_buffers(module: Any) -> set[str]:
    """See `Library.find_buffers`: arrays that are attributes, without a variable."""
    return {place.path for place in _list_buffers(module)}


def restore_names(module: Any, paths: Collection[str]) -> dict[str, str]:
    """Returns the module's path for each path of a file of release 0.8.0 or earlier.

    These releases numbered the attributes of a class that was made at run time, as qwix makes them
    for LoRA, in the order of their names. Any other path stays as it is.
    """
    own = [path.split("/") for path in take_arrays(module)]
    restored = {path: path.split("/") for path in paths}
    for node, prefix, *_ in _walk(_Place(module)):  # a module comes before its submodules
        if not isinstance(node, nnx.Module) or not objects.is_made_at_run_time(type(node)):
            continue
        above = prefix.split("/") if prefix else []
        depth = len(above)
        stored = [parts for parts in restored.values() if parts[:depth] == above]
        numbers = sorted({parts[depth] for parts in stored}, key=_numbers_first)
        names = sorted(
            {parts[depth] for parts in own if parts[:depth] == above}, key=_numbers_first
        )
        if len(numbers) == len(names) and all(map(str.isdecimal, numbers)):
            for parts in stored:
                parts[depth] = names[numbers.index(parts[depth])]
    return {path: "/".join(parts) for path, parts in restored.items()}


def find_weights(module: Any) -> dict[str, Any]:
    """See `Library.find_weights`."""
    described = {place.path: _describe(place) for place in _list_variables(module)}
    return {path: weight for path, weight in described.items() if weight is not None}


def copy_in_float(module: Any, arrays: Mapping[str, Any]) -> Any:
    """See `Library.copy_in_float`."""
    copy = _clone(module)
    for node, path, _, owners, key in [*_walk(_Place(copy))]:
        if isinstance(node, Clip):
            if key in vars(owners[-1]):  # a shared module is met again
                delattr(owners[-1], key)
        elif isinstance(node, nnx.Variable):
            value = arrays.get(path, node.get_raw_value())
            if isinstance(node, _TRANSIENT) and isinstance(value, jax.ShapeDtypeStruct):
                value = jnp.zeros_like(value)  # of `nnx.eval_shape`; no file has it
                if isinstance(node, nnx.Cache) and any(map(is_weight, arrays.values())):
                    user_warnings.warn(_ZERO_CACHES)
            node.set_raw_value(value)
            # The arrays of a packed weight have other axes than its floats.
            old, new = (_AXIS_NAMES, _SET_ASIDE) if is_weight(value) else (_SET_ASIDE, _AXIS_NAMES)
            if old in node.get_metadata():
                node.set_metadata(new, node.get_metadata(old))
                node.del_metadata(old)
        elif path in arrays:
            objects.write(owners[-1], objects.read(owners[-1]) | {key: arrays[path]})
        elif isinstance(node, nnx.Module):
            vars(node).pop(MARK, None)
            object.__setattr__(node, "__class__", methods.float_class(node))
    return copy


def for_inference(module: Any) -> Any:
    """See `Library.for_inference`."""
    copy = _clone(module)
    copy.eval()
    return copy


def list_modules(module: Any) -> list[tuple[str, Any]]:
    """See `Library.list_modules`."""
    return [(x.path, x.node) for x in _walk(_Place(module)) if isinstance(x.node, nnx.Module)]


def has_state(module: Any) -> bool:
    """See `Library.has_state`; a module of nnx holds all its arrays."""
    del module
    return False


def list_training_norms(module: Any, state: Any) -> list[marks.Norm]:
    """See `Library.list_training_norms`."""
    del state
    norms = []
    for layer, path, own_mark, *_ in _walk(_Place(module)):
        if isinstance(layer, nnx.BatchNorm) and layer.use_running_average is False:
            statistics = [layer.mean.get_raw_value(), layer.var.get_raw_value()]
            recorded = own_mark and own_mark.plan.updates_statistic.get(own_mark.below("mean").path)
            norms.append(marks.Norm(path, statistics, recorded, layer.axis_name))
    return norms


def mark(module: Any, plan: Plan, clips: Mapping[str, Params], *, is_new: bool) -> Any:
    """See `Library.mark`."""
    places = [*_walk(_Place(module, mark=Mark(plan)))]
    first_paths = {id(place.node): place.path for place in reversed(places)}
    new_clips = {name: {key: Clip(x) for key, x in own.items()} for name, own in clips.items()}
    owners = {}
    for place in (place for place in places if isinstance(place.node, nnx.Variable)):
        if (name := first_paths[id(place.node)]) != place.path:
            plan.aliases[place.path] = name
        if marks.needs_mark(_describe(place)):
            owners |= {id(owner): owner for owner in place.owners if _has_methods(owner)}
        for key, clip in new_clips.get(name, {}).items():
            if not _has_methods(place.owners[-1]):
                raise ValueError(
                    f"{name} must be a direct attribute of a module, so that its clipping "
                    "thresholds can be stored next to it."
                )
            setattr(place.owners[-1], f"{place.key}_{key}", clip)
    # Nothing else tells of the plan if the model itself is a mere container.
    owners |= {id(module): module} if plan.policy.weights else {}
    for owner in owners.values():
        own = vars(owner)[MARK] = Mark(plan, first_paths[id(owner)])
        has_init = marks.offers_init(type(owner), own, is_new=is_new)
        object.__setattr__(owner, "__class__", _subclass(type(owner), has_init))
    return module


@functools.cache
def _subclass(kind: type, has_init: bool) -> type:
    def set_attribute(module: Any, name: str, value: Any) -> None:
        for each in module, *_RUNNING.get(id(module), ()):
            base_class.__setattr__(each, name, value)

    def get_attribute(module: Any, name: str) -> Any:
        for copy in _RUNNING.get(id(module), ()):
            if isinstance(value := vars(copy).get(name), int | float | str | jax.Array):
                return value
        return base_class.__getattribute__(module, name)

    def describe(module: Any) -> Iterator[Any]:
        yield from base_class.__nnx_repr__(module)
        if MARK in vars(module):
            yield reprlib.Attr(MARK, vars(module)[MARK].plan.describe_bits())

    base_class: Any = kind
    namespace: dict[str, Any] = {"__setattr__": set_attribute, "__getattribute__": get_attribute}
    namespace["__nnx_repr__"] = describe
    if issubclass(kind, nnx.Dict):  # whose attributes are its items
        namespace["__iter__"] = lambda self: (key for key in kind.__iter__(self) if key != MARK)
        namespace["__len__"] = lambda self: sum(1 for _ in self)
    base = next(base for base in (nnx.Dict, nnx.List, nnx.Module) if issubclass(kind, base))
    namespace |= methods.intercept(kind, base, _run)
    if has_init:
        library: Any = sys.modules[__name__]
        namespace["init"] = method_calls.make_init(library)
    is_pytree = jax.tree_util.is_tree_node(kind)
    return methods.subclass((_subclass, kind, has_init), namespace, pytree=is_pytree)


def _run(module: Any, method: methods.Method, inputs: Any, keywords: Any) -> Any:
    """Runs a method on a copy that shares all variables with the module, but for the weights."""
    weights = find_weights(module)
    variables = {place.path: place.node for place in _list_variables(module)}
    stand_ins: dict[str, tuple[Any, Any]] = {}  # the copy of each weight's variable, and its array
    float_classes = {nnx.GraphDef}

    def check_weights(call: Call) -> None:
        for path, (variable, array) in stand_ins.items():
            value = variable.get_raw_value()
            if value is not array and call.is_in_use(path) and not call.leaves_in_float(path):
                if call.find_origin(value) != path:
                    nodes = objects.walk([module, inputs, keywords])
                    trains = any(isinstance(node, nnx.Optimizer) for node in nodes)
                    raise method_calls.ManagesWeights(None if trains else weights[path])
                stand_ins[path] = variable, value

    def bind_copy(call: Call, arrays: dict[str, Any]) -> Any:
        paths, copies = {id(variables[path]): path for path in arrays}, {}
        stand_ins.clear()
        # Submodules without weights need no copy.
        leading = {
            id(node)
            for place in _walk(_Place(module))
            if id(place.node) in paths or (_has_methods(place.node) and MARK in vars(place.node))
            for node in (*place.owners, place.node)
        }
        pairs = []

        def copy(node: Any) -> Any:
            if id(node) in copies:
                return copies[id(node)]
            if id(node) in paths:
                array = arrays[paths[id(node)]]
                new = objects.rebuild(node, objects.read(node) | {"_raw_value": array})
                stand_ins[paths[id(node)]] = new, array
            elif isinstance(node, nnx.Pytree) and id(node) in leading:
                new = copies[id(node)] = object.__new__(_class_of_copy(node))
                own = {k: x for k, x in vars(node).items() if k != MARK and not isinstance(x, Clip)}
                vars(new).update({k: call.effects.replace_leaves(x, copy) for k, x in own.items()})
                pairs.append((node, new))
                float_classes.update([type(new)] if MARK in vars(node) else [])
            else:
                return node
            copies[id(node)] = new
            call.effects.add_copy(node, new)
            return new

        call.before_operation = lambda: check_weights(call)
        unbound = method.find()
        if _captures(unbound):  # the method of the subclass has seen to this call
            unbound = unbound.__wrapped__
        bound = unbound.__get__(copy(module), methods.float_class(module))
        return _running(pairs)(bound)

    def review(call: Call) -> None:
        check_weights(call)
        outputs = objects.walk(call.effects.outputs)
        if any(type(node) in float_classes and not call.effects.is_copy(node) for node in outputs):
            raise method_calls.ManagesWeights  # it returns a clone, which would be in float
        # Transforms within the method have written back the weights that they only read.
        for node in (*outputs, *(variable for variable, _ in stand_ins.values())):
            if isinstance(node, nnx.Variable) and (path := call.find_origin(node.get_raw_value())):
                object.__setattr__(node, "_raw_value", variables[path].get_raw_value())

    statistics = {path: x for path, x in variables.items() if isinstance(x, nnx.BatchStat)}
    before = {path: x.get_raw_value() for path, x in statistics.items()}
    if statistics and (own := vars(module).get(MARK)):
        arguments = inputs, keywords
        seen_calls.note_call(own.plan, own.path, method.name, arguments, [*before.values()])
    outputs = method_calls.run_method(
        module, method, (inputs, keywords), weights, bind_copy, review
    )
    _record_updates(
        module, {path: x.get_raw_value() is not before[path] for path, x in statistics.items()}
    )
    return outputs


def _record_updates(module: Any, is_updated: Mapping[str, bool]) -> None:
    """Notes which statistics a call has updated, since its caller may drop the new values."""
    if (own := vars(module).get(MARK)) is None:
        return
    known = dict(own.plan.updates_statistic)
    for key, is_new in is_updated.items():
        path = marks.extend(own.path, key)
        known[path] = is_new or known.get(path, False)
    own.plan.updates_statistic = known


@contextlib.contextmanager
def _running(pairs: list[tuple[Any, Any]]) -> Iterator[None]:
    """Lists modules with their copies in `_RUNNING` for a while."""
    with _RUNNING_LOCK:
        for module, copy in pairs:
            _RUNNING[id(module)] = [*_RUNNING.get(id(module), ()), copy]
    try:
        yield
    finally:
        with _RUNNING_LOCK:
            for module, copy in pairs:
                if others := [x for x in _RUNNING.pop(id(module)) if x is not copy]:
                    _RUNNING[id(module)] = others


def _clone(module: Any) -> Any:
    """Clones a module with its dictionaries unsorted, since it may call layers in their order."""
    originals = {place.path: place.node for place in _walk(_Place(module))}
    copy = nnx.clone(module)
    for node, path, *_ in [*_walk(_Place(copy))]:
        if isinstance(node, dict | nnx.Pytree):
            items = node if isinstance(node, dict) else vars(node)
            ordered = {key: items[key] for key in objects.read(originals[path]) if key in items}
            objects.write(items, ordered | items)
    return copy


def _class_of_copy(module: Any) -> type:
    """Returns the float class, unless `nnx.capture` has wrapped only the methods of the subclass.

    Without a mark, these run in float too.
    """
    kinds = methods.float_class(module), type(module)
    return next((kind for kind in kinds if any(map(_captures, vars(kind).values()))), kinds[0])


def _captures(method: Any) -> bool:
    return hasattr(method, "_does_capturing")


def _describe(place: _Place) -> Any:
    """Returns what `describe_weight` makes of a variable."""
    prefixes = tuple(f"{place.key}_{prefix}" for prefix in CLIP_PREFIXES)
    clips = {
        key.removeprefix(f"{place.key}_"): sibling.get_raw_value()
        for key, sibling in objects.read(place.owners[-1]).items()
        if isinstance(sibling, Clip) and key.startswith(prefixes)
    }
    own_mark = place.mark if isinstance(place.node, nnx.Param) else None
    return marks.describe_weight(place.node.get_raw_value(), own_mark, clips)


def _walk(place: _Place) -> Iterator[_Place]:
    """Yields all places in the order of `nnx.state`; what is shared, once for each path."""
    node, path, own_mark, owners, _ = place
    yield place
    if isinstance(node, nnx.Variable) or is_weight(node) or any(node is x for x in owners):
        return
    if _has_methods(node):
        own_mark = marks.find_mark(node, own_mark)
    elif not isinstance(node, nnx.Pytree) and not objects.is_pytree(node):
        return
    children = objects.read(node)
    if isinstance(node, tuple) and (fields := getattr(node, "_fields", None)):
        children = dict(zip(fields, node, strict=True))
    for key in sorted(children, key=_numbers_first):
        child = children[key]
        if isinstance(child, nnx.Pytree) or is_array(child) or objects.is_pytree(child):
            below = own_mark and own_mark.below(key)
            yield from _walk(_Place(child, marks.extend(path, key), below, (*owners, node), key))


def _numbers_first(key: Any) -> tuple[bool, Any]:
    return (False, int(key)) if str(key).isdecimal() else (True, str(key))


def _list_variables(module: Any) -> list[_Place]:
    """Lists the first place of each variable that is no clip."""
    first: dict[int, _Place] = {}
    for place in _walk(_Place(module)):
        if isinstance(place.node, nnx.Variable) and not isinstance(place.node, Clip):
            first.setdefault(id(place.node), place)
    return [*first.values()]


def _list_buffers(module: Any) -> list[_Place]:
    arrays = (x for x in _walk(_Place(module)) if is_array(x.node) and not is_key(x.node))
    return [x for x in arrays if isinstance(x.owners[-1], nnx.Pytree) and not np.isscalar(x.node)]


def _has_methods(node: Any) -> bool:
    return isinstance(node, nnx.Module) and type(node) not in (nnx.List, nnx.Dict)
