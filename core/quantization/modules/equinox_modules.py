"""Quantized modules of equinox; see `marks`.

Their leaves are those of the float module. Learned clips are a last field of the module that has
their weight: ``quantization_clips["weight"]["input_clip_low"]``.
"""

import functools
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax

from ...jax_tools.trees import join, named_leaves
from .._tracing import objects
from .._tracing.arguments import is_array, is_key
from .._tracing.call import Call
from .._tracing.plan import Plan
from .._tracing.traced import is_weight
from ..quantizer import Params
from . import marks, method_calls, methods, seen_calls
from .equinox_states import is_state, without_states
from .marks import MARK, Mark

CLIPS = "quantization_clips"


def take_arrays(module: Any, *, only_trained: bool = False) -> dict[str, Any]:
    """See `Library.take_arrays`; equinox keeps statistics outside its modules."""
    del only_trained
    leaves = named_leaves(copy_in_float(module, {}), is_weight)
    return {path: x for path, x in leaves if is_weight(x) or (is_array(x) and not is_key(x))}


def find_buffers(module: Any) -> set[str]:
    """See `Library.find_buffers`; to equinox all arrays are alike."""
    del module
    return set()


def find_weights(module: Any, path: str = "", above: Mark | None = None) -> dict[str, Any]:
    """See `Library.find_weights`; a part without a mark has that which follows from `above`."""
    if isinstance(module, _equinox().nn.StateIndex):  # it holds the first value of a state
        return {}
    own, clips, found = marks.find_mark(module, above), vars(module).get(CLIPS) or {}, {}
    for key, part in _list_parts(module):
        below = own and own.below(key)
        if _is_module(part):
            found |= find_weights(part, marks.extend(path, key), below)
        elif (weight := marks.describe_weight(part, below, clips.get(key, {}))) is not None:
            found[marks.extend(path, key)] = weight
    return found


def copy_in_float(module: Any, arrays: Mapping[str, Any], path: str = "") -> Any:
    """See `Library.copy_in_float`."""

    def copy(key: str, part: Any) -> Any:
        below = marks.extend(path, key)
        return copy_in_float(part, arrays, below) if _is_module(part) else arrays.get(below, part)

    return _map_parts(copy, module)


def for_inference(module: Any) -> Any:
    """See `Library.for_inference`. Unlike `inference_mode`, it keeps the order of dictionaries."""
    leaves = named_leaves(copy_in_float(module, {}), is_weight)
    flags = [path for path, x in leaves if x is False and path.rpartition("/")[2] == "inference"]
    return copy_in_float(module, dict.fromkeys(flags, True))


def list_training_norms(module: Any, state: Any) -> list[marks.Norm]:
    """See `Library.list_training_norms`."""
    layers, norms = _equinox().nn, []
    for path, layer in list_modules(module):
        if isinstance(layer, layers.BatchNorm) and not layer.inference and state is not None:
            indices = [x for _, x in _list_parts(layer) if isinstance(x, layers.StateIndex)]
            statistics = jax.tree.leaves([*map(state.get, indices)])
            norms.append(marks.Norm(path, statistics, None, layer.axis_name))
    return norms


def mark(
    module: Any, plan: Plan, clips: Mapping[str, Params], *, is_new: bool, path: str = ""
) -> Any:
    """See `Library.mark`."""
    own, own_clips = Mark(plan, path), {}
    if not any(map(marks.needs_mark, find_weights(module, path, own).values())):
        return module

    def mark_part(key: str, part: Any) -> Any:
        below = marks.extend(path, key)
        if clips.get(below):
            own_clips[key] = clips[below]
        return mark(part, plan, clips, is_new=is_new, path=below) if _is_module(part) else part

    copy = _map_parts(mark_part, module)
    has_init = marks.offers_init(type(module), own, is_new=is_new)
    vars(copy).update({MARK: own, CLIPS: own_clips} if own_clips else {MARK: own})
    object.__setattr__(copy, "__class__", _subclass(type(module), has_init, bool(own_clips)))
    return copy


def has_state(module: Any) -> bool:
    """See `Library.has_state`; the state is an `equinox.nn.State`."""
    if any(map(is_state, jax.tree.leaves(module, is_state))):
        return False
    return any(isinstance(part, _equinox().nn.StateIndex) for _, part in list_modules(module))


@functools.cache
def _subclass(kind: type, has_init: bool, has_clips: bool) -> type:
    field = functools.partial(_equinox().field, default=None, kw_only=True)
    fields = {MARK: field(static=True)} | ({CLIPS: field(repr=False)} if has_clips else {})
    namespace = methods.intercept(kind, _equinox().Module, _run) | fields
    namespace["__annotations__"] = dict.fromkeys(fields, Any)
    if has_init and "init" not in getattr(kind, "__dataclass_fields__", ()):
        library: Any = sys.modules[__name__]
        namespace["init"] = method_calls.make_init(library)
    return methods.subclass((_subclass, kind, has_init, has_clips), namespace)


def _run(module: Any, method: methods.Method, inputs: Any, keywords: Any) -> Any:
    """Runs a method; the modules that it returns, as with a new cache, are quantized again."""
    weights = find_weights(module)
    states = [*filter(is_state, (*inputs, *keywords.values()))]
    if states and (own := vars(module).get(MARK)):
        arguments = without_states((inputs, keywords))
        seen_calls.note_call(own.plan, own.path, method.name, arguments, jax.tree.leaves(states))

    def review(call: Call) -> None:
        returned = [node for node in objects.walk(call.effects.outputs) if _is_module(node)]
        if not returned:
            return
        originals, unchanged, marked = dict(list_modules(module)), {}, []
        for node in returned:
            leaves = dict(named_leaves(node))
            origins = {key: path for key, x in leaves.items() if (path := call.find_origin(x))}
            # Its unchanged weights tell which part of the module it is.
            paths = [path.removesuffix(key).removesuffix("/") for key, path in origins.items()]
            path = paths[0] if paths else ""
            if path not in originals or type(node) is not methods.float_class(originals[path]):
                if origins:
                    raise method_calls.ManagesWeights
                continue
            own = [key for key in weights if not path or key.startswith(f"{path}/")]
            changed = {*own} - {*origins.values()}
            if not origins or any(map(call.is_rounded, changed)):
                raise method_calls.ManagesWeights
            unchanged |= {id(leaves[key]): weights[origin] for key, origin in origins.items()}
            marked.append((node, path))
        values = {key: lambda x=x: getattr(x, "value", x) for key, x in unchanged.items()}
        for node, path in marked:
            for key, part in [*list_modules(node, path)]:
                _mark_like(part, originals.get(key))
        objects.substitute([node for node, _ in marked], values)

    def bind_copy(call: Call, arrays: dict[str, Any]) -> Any:
        del call
        return method.bind(copy_in_float(module, arrays))

    return method_calls.run_method(module, method, (inputs, keywords), weights, bind_copy, review)


def _mark_like(module: Any, original: Any) -> None:
    """Gives a float module the class, the mark and the clips of the one that it was made from."""
    if type(module) is methods.float_class(original):
        vars(module).update({key: x for key, x in vars(original).items() if key in (MARK, CLIPS)})
        object.__setattr__(module, "__class__", type(original))


def _unmark(module: Any) -> Any:
    """Returns a shallow copy of a module, in its float class."""
    copy = object.__new__(methods.float_class(module))
    vars(copy).update({key: x for key, x in vars(module).items() if key not in (MARK, CLIPS)})
    return copy


def _list_parts(module: Any) -> list[tuple[str, Any]]:
    """Lists the leaves and the nearest submodules, by their paths within the module."""
    plain = _unmark(module)
    return named_leaves(plain, lambda x: is_weight(x) or (_is_module(x) and x is not plain))


def _map_parts(change: Callable[[str, Any], Any], module: Any) -> Any:
    """Returns a module of the float class, with each of its parts changed."""
    plain = _unmark(module)

    def visit(node: Any, path: str) -> Any:
        if type(node) is dict:  # JAX would sort it, and layers may be called in its order
            return {key: visit(x, marks.extend(path, key)) for key, x in node.items()}
        is_part = is_weight(node) or _is_module(node) or not objects.is_pytree(node)
        if is_part and node is not plain:
            return change(path, node)
        return jax.tree.map_with_path(
            lambda key, x: visit(x, marks.extend(path, join(key))),
            node,
            is_leaf=lambda x: x is not node,
        )

    return visit(plain, "")


def list_modules(module: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """See `Library.list_modules`."""
    yield path, module
    for key, part in _list_parts(module):
        if _is_module(part):
            yield from list_modules(part, marks.extend(path, key))


def _is_module(node: Any) -> bool:
    return isinstance(node, _equinox().Module)


def _equinox() -> Any:
    """Returns the library, which gossamer does not require; a user's module has imported it."""
    return sys.modules["equinox"]
