"""Tells the optimizer update how the step's weights are sharded within a node.

The update must know this, or it moves the weights and their state between a node's devices in every
step. On automatic mesh axes, a traced array has no sharding, and ``init`` sees none either if it
runs under ``jax.jit``. So `per_node` looks up the shardings with which the step is compiled, and
the update finds its weights among them by name and shape. A wrong match costs only messages within
a node.
"""

import contextlib
import contextvars
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

import jax

from ..jax_tools import annotations, paths
from ..jax_tools.paths import Arrays, Path
from ..replicas.jit_arguments import find_shardings
from .mapping import Nodes
from .state import is_in_state


class Argument(NamedTuple):
    """An array that a step receives."""

    shape: tuple[int, ...]
    sharding: jax.NamedSharding


_DECLARED: contextvars.ContextVar[dict[Path, Argument]] = contextvars.ContextVar("arguments")


def read(arrays: Arrays, examples: Collection[Path]) -> dict[Path, Argument]:
    """Returns those arguments of a step that may be weights, and whose sharding can be found."""
    candidates = {x: arrays[x] for x in arrays if x not in examples and not is_in_state(x)}
    shardings = find_shardings(candidates)
    return {path: Argument(arrays[path].shape, x) for path, x in shardings.items()}


@contextlib.contextmanager
def declare(arguments: dict[Path, Argument]) -> Iterator[None]:
    """Makes the result of `read` known to the updates that are traced inside."""
    token = _DECLARED.set(arguments)
    try:
        yield
    finally:
        _DECLARED.reset(token)


def find_specs(weights: Mapping[Path, Any], nodes: Nodes) -> dict[Path, list[jax.P]]:
    """Returns for each weight the shardings, within a node, of the arguments that may hold it.

    There are several if the step also takes a copy of the model, such as a moving average, and none
    if the weight is not an argument of ``jax.jit``, as inside a ``jax.lax.scan`` over steps.
    """
    axes = tuple(axis for axis in nodes.inner_axes if nodes.mesh.shape[axis] > 1)
    specs: dict[Path, list[jax.P]] = {name: [] for name in weights}
    for path, argument in _DECLARED.get({}).items():
        name = paths.find_counterpart(path, argument, weights)
        if name is not None and argument.sharding.mesh.shape == nodes.mesh.shape:
            specs[name].append(annotations.restrict(argument.sharding.spec, axes))
    return specs


def choose(of_step: list[jax.P], at_init: jax.P | None) -> jax.P | None:
    """Returns a weight's sharding, from its entry in `find_specs` and what ``init`` has seen."""
    if not of_step or at_init in of_step:
        return at_init
    if sharded := [spec for spec in of_step if any(spec)]:
        return sharded[0]
    # The state of a replicated weight may still be sharded, as in ZeRO, if `init` was traced.
    return None if at_init is None else jax.P()
