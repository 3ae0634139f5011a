"""Tells the modules of the three libraries apart, without importing one that is not in use."""

import dataclasses
import sys
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from .._tracing.traced import Traced, has_weights
from ..policy import Policy
from . import equinox_modules
from .linen_modules import QuantizedLinen


class Library(Protocol):
    """What is needed of a library whose modules hold their own arrays."""

    def take_arrays(self, module: Any, *, only_trained: bool = False) -> dict[str, Any]:
        """Returns a module's weights and statistics by path, or only what optimizers train."""
        ...

    def put_arrays(self, module: Any, arrays: Mapping[str, Any]) -> Any:
        """Returns a copy with some arrays replaced, whose methods take quantized weights."""
        ...


@dataclasses.dataclass(frozen=True, eq=False)
class ModuleFunction:
    """A module of nnx or equinox as a function of its arrays, by path."""

    module: Any = dataclasses.field(repr=False)
    library: Library = dataclasses.field(repr=False)

    def bind(self, arrays: Mapping[str, Any]) -> Any:
        """Returns a copy of the module with these arrays."""
        return self.library.put_arrays(self.module, arrays)

    def __call__(self, arrays: Mapping[str, Any], /, *inputs: Any, **keywords: Any) -> Any:
        """Calls a copy of the module with these arrays."""
        return self.bind(arrays)(*inputs, **keywords)


@dataclasses.dataclass(frozen=True, eq=False)
class ModuleQuantizer:
    """What `quantize` makes of a module of nnx or equinox; call its `init`."""

    function: ModuleFunction
    policy: Policy
    sites: Callable[[str], str]

    def init(
        self, *inputs: Any, method: str | Callable[..., Any] = "__call__", **keywords: Any
    ) -> Any:
        """Returns a copy of the module that trains and runs in few bits.

        Args:
            *inputs: of one call, which shows how the weights are used, and gives learned clips
                their first values. The module itself is left as it is.
            method: the name of the method to call, or a function ``(module, *inputs)``.
            **keywords: of that call.
        """
        module, library = self.function.module, self.function.library
        params = library.take_arrays(module, only_trained=True)
        if has_weights(params):
            raise ValueError("the module is quantized already; give `quantize` a float one.")

        def call(params: Any, inputs: Any, keywords: Any) -> Any:
            copy = self.function.bind(params)
            if isinstance(method, str):
                return getattr(copy, method)(*inputs, **keywords)
            return method(copy, *inputs, **keywords)

        traced = Traced(call, params, (inputs, keywords), {}, self.policy, self.sites)
        return self.function.bind(traced.make_trainable())

    def __call__(self, *inputs: Any, **keywords: Any) -> Any:
        """Refuses the call that was meant for the module."""
        raise TypeError(
            "`quantize` needs to see one call of this module: write `quantize(module).init(x)`."
        )


def quantize_module(model: Any, policy: Policy, sites: Callable[[str], str]) -> Any:
    """Returns the result of `quantize` for a module; None for a plain function."""
    if isinstance(model, QuantizedLinen):
        raise ValueError("the module is quantized already; give `quantize` a float one.")
    if _is_module_of("flax.linen", model):
        return QuantizedLinen(model, policy, sites)
    function = as_function(model)
    is_module = isinstance(function, ModuleFunction)
    return ModuleQuantizer(function, policy, sites) if is_module else None


def as_function(model: Any) -> Callable[..., Any]:
    """Turns any model into ``(params, *inputs) -> outputs``, for float parameters."""
    if isinstance(model, QuantizedLinen):
        return model.module.apply
    if _is_module_of("flax.linen", model):
        return model.apply
    if _is_module_of("flax.nnx", model):
        from . import nnx_modules

        return ModuleFunction(model, nnx_modules)
    return ModuleFunction(model, equinox_modules) if _is_module_of("equinox", model) else model


def _is_module_of(library: str, model: Any) -> bool:
    return library in sys.modules and isinstance(model, sys.modules[library].Module)
