"""Tells the modules of the three libraries apart, without importing one that is not in use."""

import dataclasses
import inspect
import sys
from collections.abc import Callable, Mapping
from typing import Any

import jax

from ...trees import named_leaves
from .._tracing import plan as plans
from .._tracing.plan import Plan
from .._tracing.traced import has_weights
from . import equinox_modules, linen_variables, marks
from .marks import Library

STATE = "[state]/"  # begins the paths of the arrays of an `equinox.nn.State`


@dataclasses.dataclass(frozen=True, eq=False)
class ModuleFunction:
    """A module of nnx or equinox as a function of its arrays, by path."""

    module: Any = dataclasses.field(repr=False)
    library: Library = dataclasses.field(repr=False)
    state: Any = dataclasses.field(default=None, repr=False)  # an `equinox.nn.State`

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
        from . import linen_modules

        return linen_modules.in_float(module).apply
    if _is_module_of("flax.nnx", model):
        from . import nnx_modules

        return ModuleFunction(model, nnx_modules)
    return ModuleFunction(model, equinox_modules) if _is_module_of("equinox", model) else model


def find_linen(model: Any) -> Any:
    """Returns the module of linen that a model is, or whose `apply` it is; else None."""
    if inspect.ismethod(model) and model.__name__ == "apply":
        model = model.__self__
    return model if _is_module_of("flax.linen", model) else None


def attach_roundings(model: Any, variables: Any) -> Any:
    """Returns the variables of linen with a `Trainable` for each weight that a model rounds."""
    if has_weights(variables) or not isinstance(variables, Mapping):
        return variables
    module = find_linen(model)
    plan = getattr(module, marks.MARK, None)
    if plan is None:  # the float module, or a function of the same variables
        plan = plans.recall(
            None if module is None else type(module),
            lambda plan: linen_variables.take_params(linen_variables.split(variables, plan)[0]),
        )
    elif "params" not in variables:
        raise ValueError('`params` must be all variables, as `apply` takes them: {"params": ...}.')
    if plan is None:
        return variables
    floats, clips = linen_variables.split(variables, plan)
    weights = linen_variables.find_weights(
        floats, clips, plan, linen_variables.find_earlier(variables)
    )
    return linen_variables.replace(floats, plans.attach_roundings(weights))


def _is_module_of(library: str, model: Any) -> bool:
    return library in sys.modules and isinstance(model, sys.modules[library].Module)
