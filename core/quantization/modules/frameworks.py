"""Recognizes Linen, NNX and Equinox modules, without importing a library that is not in use.

A `Library` is the adapter for NNX or for Equinox: `nnx_modules` or `equinox_modules`.
"""

import dataclasses
import inspect
import sys
from collections.abc import Callable, Mapping
from typing import Any

import jax

from ...jax_tools.trees import named_leaves
from .._tracing import plan as plans
from .._tracing.plan import Plan
from .._tracing.traced import has_weights, is_weight
from . import equinox_states, linen_variables, marks
from .marks import Library

STATE = "[state]/"  # begins the paths of the arrays of an `equinox.nn.State`


@dataclasses.dataclass(frozen=True, eq=False)
class ModuleFunction:
    """A module of nnx or equinox as a function of its arrays, by path."""

    module: Any = dataclasses.field(repr=False)
    library: Library = dataclasses.field(repr=False)
    state: Any = dataclasses.field(default=None, repr=False)  # an `equinox.nn.State`

    @property
    def is_equinox(self) -> bool:
        """Whether the module is of equinox, and not of nnx."""
        return _is_module_of("equinox", self.module)

    def with_state(self, state: Any) -> "ModuleFunction":
        """Returns the function whose arrays include those of an `equinox.nn.State`."""
        # A copy, since a call of the module invalidates the state that it is given.
        return dataclasses.replace(self, state=jax.tree.map(lambda x: x, state))

    def take_arrays(self) -> dict[str, Any]:
        """Returns the arrays of the module and of its state."""
        of_state = {STATE + name: x for name, x in named_leaves(self.state)}
        return self.library.take_arrays(self.module) | of_state

    def bind(self, arrays: Mapping[str, Any]) -> Any:
        """Returns a copy of the module with these arrays."""
        return marks.put_arrays(self.library, self.module, arrays)

    def bind_state(self, arrays: Mapping[str, Any]) -> Any:
        """Returns a copy of the state with these arrays."""
        leaves = [arrays[STATE + name] for name, _ in named_leaves(self.state)]
        return jax.tree.structure(self.state).unflatten(leaves)

    def __call__(self, arrays: Mapping[str, Any], /, *inputs: Any, **keywords: Any) -> Any:
        """Calls a copy of the module with these arrays."""
        return self.bind(arrays)(*inputs, **keywords)


def quantize_module(model: Any, plan: Plan) -> Any:
    """Returns the result of `quantize` for a module; None for a plain function."""
    if _is_module_of("flax.linen", model):
        from . import linen_modules

        return linen_modules.quantize(model, plan)
    function = as_function(model)
    is_module = isinstance(function, ModuleFunction)
    return marks.quantize(function.library, model, plan) if is_module else None


def as_function(model: Any) -> Callable[..., Any]:
    """Turns any model into ``(params, *inputs) -> outputs``, for float parameters."""
    if (module := find_linen(model)) is not None:
        if marks.MARK not in vars(module):
            return module.apply
        from . import linen_modules

        return linen_modules.in_float(module).apply
    if _is_module_of("flax.nnx", model):
        from . import nnx_modules

        return ModuleFunction(model, nnx_modules)
    if _is_module_of("equinox", model):
        from . import equinox_modules

        return ModuleFunction(model, equinox_modules)
    return model


def for_inference(function: Callable[..., Any]) -> Callable[..., Any]:
    """Puts an NNX or Equinox module in inference mode; other models get theirs in each call."""
    if not isinstance(function, ModuleFunction):
        return function
    return dataclasses.replace(function, module=function.library.for_inference(function.module))


def find_linen(model: Any) -> Any:
    """Returns the Linen module that `model` is, or whose `apply` method it is; else None."""
    if inspect.ismethod(model) and model.__name__ == "apply":
        model = model.__self__
    return model if _is_module_of("flax.linen", model) else None


def attach_roundings(model: Any, variables: Any) -> Any:
    """Wraps each weight that a Linen model quantizes in a `Trainable`, ready for packing.

    `model` is the quantized module, the float one, or a function of the same variables. Returns
    `variables` unchanged if they already contain a quantized weight, if they are not a dictionary,
    or if no plan is known for the model.
    """
    if has_weights(variables) or not isinstance(variables, Mapping):
        return variables

    def take_float_params(plan: Plan) -> dict[str, Any]:
        float_variables, _ = linen_variables.split(variables, plan)
        return linen_variables.take_params(float_variables)

    module = find_linen(model)
    # Only a module from `quantize` has a plan, in this attribute.
    plan = getattr(module, marks.MARK, None)
    if plan is None:
        # Look for the plan under which this process has called a model with these parameter shapes.
        module_class = None if module is None else type(module)
        plan = plans.recall(module_class, take_float_params)
    elif "params" not in variables:
        raise ValueError(
            "for a Linen module, `params` must be the full variables dictionary that you pass to "
            '`apply`, such as `{"params": ...}`.'
        )
    if plan is None:
        return variables
    # The clipping thresholds leave the variables, and move into their weights' `Trainable`s.
    float_variables, clips = linen_variables.split(variables, plan)
    weights_by_path = linen_variables.find_weights(float_variables, clips, plan)
    return linen_variables.replace(float_variables, plans.attach_roundings(weights_by_path))


def complete_variables(module: Any, params: Any, variables: Any) -> tuple[Callable[..., Any], Any]:
    """Returns a float module as a function, and all its arrays, updated with trained `params`.

    `variables` are the arrays that the module does not store itself: Linen's other collections, or
    an Equinox state.
    """
    function = as_function(module)
    if find_linen(module) is not None:
        trained = params if "params" in params else {"params": params}
        return function, _overlay(variables or {}, trained)
    if not isinstance(function, ModuleFunction):
        raise TypeError(f"`module` must be a Linen, NNX or Equinox module, got {module!r:.80}.")
    if function.library.has_state(module):
        if not equinox_states.is_state(variables):
            raise ValueError(
                "`module` is a stateful Equinox module. Pass its `equinox.nn.State` as `variables`."
            )
        function = function.with_state(variables)
    elif variables is not None:
        raise ValueError(
            "`variables` cannot be used with this `module`, which stores all of its arrays itself. "
            "Update the module with the trained values, and omit `variables`."
        )
    arrays = function.take_arrays()
    for name, array in named_leaves(params, is_weight):
        path = name if name in arrays else name.removesuffix("/value")  # Flax's variable wrapper
        if path not in arrays or arrays[path].shape != array.shape:
            raise ValueError(
                f"`module` has no parameter {path} of shape {array.shape}; pass the module that "
                "the optimizer trained."
            )
        arrays[path] = array
    return function, arrays


def _overlay(below: Any, above: Any) -> Any:
    """Merges nested dictionaries; where both have an array, the second one wins."""
    if not (isinstance(below, Mapping) and isinstance(above, Mapping)):
        return above
    return {**below, **{key: _overlay(below.get(key), branch) for key, branch in above.items()}}


def _is_module_of(library: str, model: Any) -> bool:
    return library in sys.modules and isinstance(model, sys.modules[library].Module)
