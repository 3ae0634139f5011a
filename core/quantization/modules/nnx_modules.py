"""Modules of flax nnx that hold quantized weights, and still change their variables in place.

`nnx.Optimizer` needs one array in each variable. So a `Trainable` weight is spread out: its floats
stay in their `Param`, whose metadata tell the rounding, and each of its clips is a `Clip` beside
it, such as ``kernel_input_clip_low`` beside ``kernel``. Packed weights are values of their `Param`.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from .._tracing.traced import Traced, is_weight
from .._tracing.trainable import Grid, Recipe, Trainable, is_trainable
from .methods import intercept

# What belongs to one process or one call, and not to the model.
_TRANSIENT = nnx.RngState, nnx.Cache, nnx.Intermediate
_METADATA = "quantized"


class Clip(nnx.Param):
    """A learned number of the rounding of a weight, or of its inputs."""


class _Spread(NamedTuple):
    """The static part of a `Trainable`."""

    rounding: Recipe | Grid
    weight_clips: tuple[str, ...]
    input_clips: tuple[str, ...]


def take_arrays(module: Any, *, only_trained: bool = False) -> dict[str, Any]:
    """See `Library.take_arrays`."""
    owners = _find_owners(module)
    return {
        name: _read(variable, owners)
        for name, variable in _name_variables(module).items()
        if not isinstance(variable, (Clip, *_TRANSIENT))
        and (isinstance(variable, nnx.Param) or not only_trained)
    }


def put_arrays(module: Any, arrays: Mapping[str, Any]) -> Any:
    """See `Library.put_arrays`."""
    copy = nnx.clone(module)
    _write_all(copy, arrays)
    for variable in _name_variables(copy).values():
        shape = variable.get_raw_value()
        if isinstance(variable, _TRANSIENT) and isinstance(shape, jax.ShapeDtypeStruct):
            variable.set_raw_value(jnp.zeros_like(shape))  # of `nnx.eval_shape`; no file has it
    for _, part in [*nnx.iter_modules(copy)]:
        if not isinstance(part, nnx.List | nnx.Dict) and _is_quantized(part):
            is_pytree = not jax.tree_util.all_leaves([part])
            kind = intercept(type(part), nnx.Module, _run, pytree=is_pytree)
            object.__setattr__(part, "__class__", kind)
    return copy


def _run(method: Callable[..., Any], module: Any, inputs: Any, keywords: Any) -> Any:
    """Runs a method on a traced copy, and brings what it changes back to the original."""
    if not _is_quantized(module):  # an outer method is being traced, and sees arrays
        return method(module, *inputs, **keywords)
    # Arguments may have variables too, as `nnx.Rngs` has.
    arguments, structure = jax.tree.flatten((inputs, keywords), _has_variables)
    nodes: Any = [module, *filter(_has_variables, arguments)]

    def call(weights: Mapping[str, Any]) -> tuple[Any, dict[str, Any], bool]:
        copies = nnx.clone(nodes)
        _write_all(copies, weights)
        graph = nnx.graphdef(copies)
        before = {name: _list_arrays(x) for name, x in _name_variables(copies).items()}
        module, *others = copies
        given = [others.pop(0) if _has_variables(x) else x for x in arguments]
        inputs, keywords = structure.unflatten(given)
        outputs = method(module, *inputs, **keywords)
        # Variables that are new, or that hold other arrays than before the call.
        changes = {
            name: x
            for name, x in _name_variables(copies).items()
            if name not in before or [*map(id, before[name])] != [*map(id, _list_arrays(x))]
        }
        return outputs, changes, nnx.graphdef(copies) != graph

    weights = {name: x for name, x in take_arrays(nodes).items() if is_weight(x)}
    outputs, changes, has_set_attributes = Traced(call, weights, (), {}).apply({})
    if has_set_attributes and not jax.tree.leaves(outputs):
        return method(module, *inputs, **keywords)  # it only prepares, as `init_cache` does
    variables = _name_variables(nodes)
    # A changed graph is explained only by new variables, as `sow` adds them.
    is_lost = has_set_attributes and changes.keys() <= variables.keys()
    if is_lost or not weights.keys().isdisjoint(changes):
        raise ValueError(
            f"`{method.__name__}` of a quantized module may change variables, but not its weights "
            "or other attributes; set these outside the method."
        )
    for name, variable in changes.items():
        if name in variables:
            variables[name].set_raw_value(variable.get_raw_value())
        else:
            owner, _, attribute = name.rpartition("/")
            modules = {_join(path): part for path, part in nnx.iter_modules(nodes)}
            setattr(modules[owner], attribute, variable)
    return outputs


def _read(variable: Any, owners: Mapping[int, list[tuple[Any, str]]]) -> Any:
    """Returns the value of a variable; for a weight in training, the whole `Trainable`."""
    spread = variable.get_metadata().get(_METADATA)
    if spread is None:
        return variable.get_raw_value()
    clips: dict[str, dict[str, Any]] = {"weight": {}, "input": {}}
    for role, key in _list_clips(spread):
        owner, attribute = owners[id(variable)][0]
        clips[role][key] = getattr(owner, f"{attribute}_{role}_{key}").get_raw_value()
    return Trainable(variable.get_raw_value(), clips["weight"], clips["input"], spread.rounding)


def _write_all(node: Any, values: Mapping[str, Any]) -> None:
    """Undoes `_read` for some variables of a graph, in place."""
    variables, owners = _name_variables(node), _find_owners(node)
    for name, value in values.items():
        variable = variables[name]
        places = owners.get(id(variable), [])
        # The clips of the earlier value go first, since the new one may have others or none.
        if (old := variable.get_metadata().get(_METADATA)) is not None:
            variable.del_metadata(_METADATA)
            for role, key in _list_clips(old):
                for owner, attribute in places:
                    delattr(owner, f"{attribute}_{role}_{key}")
        variable.set_raw_value(value.weight if is_trainable(value) else value)
        if not is_trainable(value):
            continue
        spread = _Spread(value.rounding, (*value.weight_clips,), (*value.input_clips,))
        variable.set_metadata(_METADATA, spread)
        for role, key in _list_clips(spread):
            if not places:
                raise ValueError(f"{name} must be an attribute of a module, to have clips there.")
            clip = Clip(getattr(value, f"{role}_clips")[key])
            for owner, attribute in places:
                setattr(owner, f"{attribute}_{role}_{key}", clip)


def _list_clips(spread: _Spread) -> Iterator[tuple[str, str]]:
    yield from (("weight", key) for key in spread.weight_clips)
    yield from (("input", key) for key in spread.input_clips)


def _find_owners(node: Any) -> dict[int, list[tuple[Any, str]]]:
    """Finds the modules that have each variable, with the attribute's name, by its id."""
    owners: dict[int, list[tuple[Any, str]]] = {}
    for _, module in nnx.iter_modules(node):
        for attribute, value in vars(module).items():
            if isinstance(value, nnx.Variable) and not isinstance(module, nnx.List | nnx.Dict):
                owners.setdefault(id(value), []).append((module, attribute))
    return owners


def _name_variables(node: Any) -> dict[str, Any]:
    """Returns the variables of a graph by their paths; one that is shared appears once."""
    flat = nnx.to_flat_state(nnx.state(node))
    return {_join(path): x for path, x in flat if isinstance(x, nnx.Variable)}


def _is_quantized(module: Any) -> bool:
    variables = _name_variables(module).values()
    return any(_METADATA in x.get_metadata() or is_weight(x.get_raw_value()) for x in variables)


def _has_variables(node: Any) -> bool:
    return isinstance(node, nnx.Pytree | nnx.Variable)


def _list_arrays(variable: Any) -> list[Any]:
    return jax.tree.leaves(variable.get_raw_value())


def _join(path: Any) -> str:
    return "/".join(map(str, path))
