"""Fits the file of a module of nnx or equinox to the fresh module that is given at loading."""

import dataclasses
import os
from collections.abc import Callable
from typing import Any

import jax

from ...guards import user_warnings
from ...jax_tools.trees import named_leaves
from .._tracing.traced import is_weight
from ..files import network_file
from ..modules.frameworks import STATE, ModuleFunction, for_inference


def make_notes(function: ModuleFunction) -> dict[str, Any]:
    """Returns what a file must tell of a module beside its arrays."""
    module, library = function.module, function.library
    if function.is_equinox:
        return {"numbers": _take_numbers(module)}
    trained = library.take_arrays(module, only_trained=True)
    arrays = named_leaves(library.take_arrays(module), is_weight)
    return {"untrained": [name for name, x in arrays if name not in trained and not is_weight(x)]}


def read(
    path: str | os.PathLike[str], function: ModuleFunction
) -> tuple[Callable[..., Any], dict[str, Any], dict[str, Any]]:
    """Returns the function in inference mode, with the file's numbers; its arrays; the notes."""
    leaves, notes = network_file.read_leaves(path)
    if function.state is None and any(name.startswith(STATE) for name in leaves):
        raise ValueError(
            f"{os.fspath(path)}: this file contains the module's statistics too, so loading it "
            "requires an `equinox.nn.State`. Call `load_pretrained(path, module, state)`, and use "
            "the result's `.module` and `.state`."
        )
    untrained: list[str] = notes.get("untrained", [])
    if not function.is_equinox:
        from ..modules import nnx_modules  # which imports flax

        names = nnx_modules.restore_names(function.module, leaves)
        leaves = {names[name]: leaf for name, leaf in leaves.items()}
        untrained = [names.get(name, name) for name in untrained]
    # Files of release 0.5.0 have no buffers, so the module keeps its own.
    missing = function.library.find_buffers(function.module) - leaves.keys()
    like = {name: x for name, x in function.take_arrays().items() if name not in missing}
    own = dict(named_leaves(like, is_weight))
    # `straight_through` saves an `nnx.State`, whose paths end in the box of a variable.
    leaves = {name if name in own else name.removesuffix("/value"): x for name, x in leaves.items()}
    # Such as a loss that the forward pass has stored.
    added = [name for name in untrained if name not in own]
    params = network_file.place_leaves(
        {n: x for n, x in leaves.items() if n not in added}, like, path
    )
    if added:
        user_warnings.warn(
            f"{os.fspath(path)}: some saved variables were skipped, because the module has no "
            f"{', '.join(added[:3])}. If the forward pass creates these variables and you need "
            "their saved values, call the module once before loading."
        )
    if recast := [name for name, x in own.items() if _differ_in_type(x, leaves[name])]:
        user_warnings.warn(
            f"{os.fspath(path)}: {recast[0]} was packed as {leaves[recast[0]].dtype}, but the "
            f"module has {own[recast[0]].dtype}. Create the module with the dtypes used in "
            "training."
        )
    if numbers := notes.get("numbers"):
        numbers = {name: numbers.get(name, x) for name, x in _take_numbers(function.module).items()}
        module = function.library.copy_in_float(function.module, numbers)
        function = dataclasses.replace(function, module=module)
    return for_inference(function), params, notes


def _take_numbers(module: Any) -> dict[str, Any]:
    """Returns the leaves that are Python's numbers, which checkpoints of equinox keep too."""
    return {name: x for name, x in named_leaves(module) if type(x) in (int, float)}


def _differ_in_type(own: Any, stored: Any) -> bool:
    canonical = jax.dtypes.canonicalize_dtype
    return hasattr(own, "dtype") and canonical(own.dtype) != canonical(stored.dtype)
