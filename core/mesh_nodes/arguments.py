"""Calls a training step with substituted arrays, and tracks in-place updates of NNX variables.

`per_node` traces the step on a copy of its arguments, in which tracers replace the arrays. `Call`
records which NNX variables the step has mutated, and later writes the new values to the caller's
variables.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax

from ..jax_tools import annotations, paths
from ..jax_tools.paths import Path


class Call:
    """A step with its arguments, whose arrays are named by paths that begin with the argument."""

    def __init__(self, step: Callable[..., Any], arguments: Sequence[Any], keywords: Any):
        self._step, self._signature = step, inspect.signature(step)
        self._arguments = dict(self._signature.bind(*arguments, **keywords).arguments)
        self._variables = _find_variables(self._arguments)
        # Tied weights are one variable with two paths, of which the first counts.
        variables = _all_variables(self._arguments)
        repeated = variables.keys() - self._variables.keys()
        arrays = paths.arrays(self._arguments)
        self.arrays = {path: array for path, array in arrays.items() if path not in repeated}

    def run(self, changes: Mapping[Path, jax.Array]) -> tuple[Any, dict[Path, jax.Array]]:
        """Calls the step on a copy of its arguments, with other arrays at some paths.

        Returns:
            The step's result, and the arrays of the variables that it has changed in place.
        """
        copied = paths.replace(self._arguments, changes)
        copies = _all_variables(copied)
        copy_of = {id(variable): copies[path] for path, variable in self._variables.items()}

        # Copying gave a tied variable one copy for each path; all paths get the first again.
        def tie(original: Any, copy: Any) -> Any:
            return copy_of.get(id(original), copy)

        copied = jax.tree.map(tie, self._arguments, copied, is_leaf=annotations.is_box)
        before = {path: _value(copies[path]) for path in self._variables}
        bound = inspect.BoundArguments(self._signature, copied)
        result = self._step(*bound.args, **bound.kwargs)
        if changed := _all_variables(copied).keys() ^ copies.keys():
            raise ValueError(
                "a step wrapped in `per_node` must not add or remove variables of its NNX "
                f"modules, but {paths.show(min(changed))} was added or removed. Extract values "
                "recorded by `sow` with `nnx.pop` inside the step, and return them."
            )
        after = {path: _value(copies[path]) for path in self._variables}
        # Arrays are immutable, so a variable that the step has set holds another object.
        return result, {path: new for path, new in after.items() if new is not before[path]}

    def change_in_place(self, changes: Mapping[Path, jax.Array]) -> None:
        """Gives variables of the caller's own arguments new values."""
        for path, array in changes.items():
            self._variables[path].set_raw_value(array)


def name_arguments(step: Callable[..., Any], chosen: int | str | Sequence[int | str]) -> list[Path]:
    """Returns the paths of some arguments of a step, by their names or positions."""
    parameters = inspect.signature(step).parameters
    names = list(parameters)

    def find(argument: int | str) -> Path:
        if isinstance(argument, str) and argument in names:
            return (argument,)
        for position, (name, parameter) in enumerate(parameters.items()):
            if not isinstance(argument, int) or argument < position:
                break
            if parameter.kind is parameter.VAR_POSITIONAL:  # an element of `*args`
                return name, str(argument - position)
            if argument == position:
                return (name,)
        raise ValueError(
            "`batch` must name the step function's argument that holds the examples, got "
            f"{argument!r}; its arguments are {', '.join(names)}."
        )

    return [find(argument) for argument in ([chosen] if isinstance(chosen, int | str) else chosen)]


def _all_variables(tree: Any) -> dict[Path, Any]:
    """Returns the variables of nnx in a tree that hold one array."""
    nodes = jax.tree.leaves_with_path(tree, is_leaf=annotations.is_variable)
    return {
        paths.as_path(keys): node
        for keys, node in nodes
        if annotations.is_variable(node) and isinstance(_value(node), jax.Array)
    }


def _find_variables(tree: Any) -> dict[Path, Any]:
    """Finds each variable once, by its first path."""
    first = {}
    for path, variable in _all_variables(tree).items():
        first.setdefault(id(variable), (path, variable))
    return dict(first.values())


def _value(variable: Any) -> Any:
    return variable.get_raw_value()
