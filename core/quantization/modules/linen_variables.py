"""The variables of a quantized module of linen: the float ones, and clips beside their weights.

The clip ``input_clip_low`` of ``kernel`` is the parameter ``kernel_input_clip_low``. Paths begin
with "params", and leave out the box in which flax may keep an array with its axis names.

A `Parameter` is a float weight together with its plan, path and clips.
"""

import re
import sys
from collections.abc import Callable, Mapping
from typing import Any

import jax

from ...jax_tools.trees import join
from .._tracing.arguments import is_array
from .._tracing.lora_packed import list_merged_factors
from .._tracing.plan import Parameter, Plan
from .._tracing.traced import is_weight
from ..quantizer import Params

_CLIP = re.compile(r"(.+?)_((?:weight|input)_\w+)")


def split(variables: Any, plan: Plan) -> tuple[Any, dict[str, Params]]:
    """Separates the float module's variables from the clipping thresholds of each weight.

    The parameter "params/dense/kernel_input_clip_low" leaves the variables, and is returned as
    ``clips["params/dense/kernel"]["input_clip_low"]``.
    """
    clips: dict[str, Params] = {}

    def remove_clips(path: str, layer: dict[str, Any]) -> dict[str, Any]:
        """Moves the thresholds in one layer's dictionary to `clips`, and returns the rest."""
        for key in [*layer]:
            match = _CLIP.fullmatch(str(key))
            if match is None:
                continue
            weight_name, clip_name = match.groups()
            weight_path = f"{path}/{weight_name}"
            # A user's parameter may have such a name too, so the weight must exist, and its
            # quantizer must learn that threshold.
            if weight_name in layer and plan.learns(weight_path, clip_name):
                clips.setdefault(weight_path, {})[clip_name] = layer.pop(key)
        return layer

    return _map_layers(remove_clips, variables), clips


def add_clips(variables: Any, clips: Mapping[str, Params]) -> Any:
    """Stores each clipping threshold as a parameter beside its weight; undoes `split`."""

    def add(path: str, layer: dict[str, Any]) -> dict[str, Any]:
        """Returns one layer's dictionary with the thresholds of its weights added."""
        added = {
            f"{weight}_{clip_name}": clip
            for weight in layer
            for clip_name, clip in clips.get(f"{path}/{weight}", {}).items()
        }
        return layer | added

    return _map_layers(add, variables)


def take_params(variables: Any) -> dict[str, Any]:
    """Returns the arrays of the collection "params", by path."""
    leaves = _name_leaves(variables).items()
    return {name: x for name, x in leaves if name.startswith("params/") and is_array(x)}


def find_weights(variables: Any, clips: Mapping[str, Params], plan: Plan) -> dict[str, Any]:
    """Returns, by path, the weights whose matmuls a quantized call must intercept.

    For float variables, these are the parameters that the plan selects, each with its thresholds
    from `clips`. If any weight is already quantized, they are the quantized weights, and the LoRA
    matrices that were merged into them.
    """
    leaves = _name_leaves(variables)
    if quantized := {name: x for name, x in leaves.items() if is_weight(x)}:
        lora_paths = sorted(list_merged_factors(quantized) & leaves.keys())
        # An empty `Plan` quantizes nothing, so the LoRA matrices stay in float.
        lora_matrices = {name: Parameter(leaves[name], Plan(), name, {}) for name in lora_paths}
        return lora_matrices | quantized
    params = take_params(variables)
    if params:  # The caller may run a method that needs no parameters.
        plan.check(params)  # Raises if the policy's rules do not fit them.
    for name, parameter in params.items():
        # A matrix that is too small to quantize may be the shard of a large one.
        plan.note_small(name, parameter)
    tracked = {name: x for name, x in params.items() if plan.tracks(name, x)}
    return {name: Parameter(x, plan, name, clips.get(name, {})) for name, x in tracked.items()}


def replace(variables: Any, arrays: Mapping[str, Any]) -> Any:
    """Returns the variables with some arrays replaced, by path."""
    return map_leaves(lambda path, leaf: arrays.get(path, leaf), variables)


def as_plain(variables: Any) -> Any:
    """Returns variables as plain dictionaries, without boxes."""
    if isinstance(variables, Mapping):
        return {key: as_plain(branch) for key, branch in variables.items()}
    is_box = isinstance(variables, sys.modules["flax.core"].meta.AxisMetadata)
    return getattr(variables, "value", variables) if is_box else variables


def map_leaves(change: Callable[[str, Any], Any], variables: Any) -> Any:
    """Applies ``change(path, leaf)`` to all arrays and quantized weights."""

    def visit(keys: Any, leaf: Any) -> Any:
        # A box such as `nn.Partitioned` holds its array in `value`; paths omit that last key.
        is_boxed = keys[-1:] == (jax.tree_util.GetAttrKey("value"),)
        return change(join(keys[:-1] if is_boxed else keys), leaf)

    return jax.tree.map_with_path(visit, variables, is_leaf=is_weight)


def _name_leaves(variables: Any) -> dict[str, Any]:
    """Returns all arrays and quantized weights of the variables, by path."""
    leaves: dict[str, Any] = {}
    map_leaves(lambda path, leaf: leaves.setdefault(path, leaf), variables)
    return leaves


def _map_layers(change: Callable[[str, dict[str, Any]], Any], node: Any, path: str = "") -> Any:
    """Applies ``change(path, dictionary)`` to each level of nested dictionaries."""
    if not isinstance(node, Mapping):
        return node
    children = {key: _map_layers(change, x, f"{path}/{key}".lstrip("/")) for key, x in node.items()}
    mapping_type: Any = type(node)
    return mapping_type(change(path, children))
