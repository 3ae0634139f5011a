"""Remembers how calls used a model's batch statistics, which `pack_model` cannot see by itself.

Nothing here changes a result. `packed.batch_statistics` reads it, to refuse a model whose file
would lack its trained statistics. A "fingerprint" is the bytes of an array.
"""

import contextlib
import itertools
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import jax
import numpy as np
from jax.experimental.xla_metadata import set_xla_metadata

from ...jax_tools.trees import named_leaves
from ...replicas import jit_arguments
from .._tracing.arguments import is_array
from .._tracing.constants import is_at_hand
from .._tracing.plan import Plan, is_differentiating
from . import linen_variables

STATISTICS = "batch_stats"  # Linen's collection
STATE = "the call's equinox.nn.State"  # stands for it among remembered arguments

# For the parameter paths of each Linen model, whether its calls had statistics. Scripts build their
# module anew in each function, so no module can keep this. Unlike models may share the paths.
_HAD_STATISTICS: dict[frozenset[str], set[bool]] = {}
_TRACE_NUMBERS = itertools.count()


def has_statistics(variables: Any) -> bool:
    """Whether Linen variables hold any batch statistics."""
    return isinstance(variables, Mapping) and bool(jax.tree.leaves(variables.get(STATISTICS)))


def note_variables(variables: Any, returned: Any = None) -> None:
    """Remembers whether a Linen call was given statistics, or `returned` any."""
    if paths := _list_paths(variables):
        had_any = has_statistics(variables) or has_statistics(returned)
        _HAD_STATISTICS.setdefault(paths, set()).add(had_any)


def needs_statistics(variables: Any) -> bool:
    """Whether all calls with the parameters of these Linen variables had statistics."""
    return _HAD_STATISTICS.get(_list_paths(variables)) == {True}


def _list_paths(variables: Any) -> frozenset[str]:
    is_linen = isinstance(variables, Mapping) and "params" in variables
    return frozenset(linen_variables.take_params(variables) if is_linen else ())


def tracing_anew() -> contextlib.AbstractContextManager[Any]:
    """Makes JAX run the Python code of jitted functions again, so that it can be watched."""
    # Metadata is part of the key of JAX's caches, and changes no result.
    return set_xla_metadata(gossamer_trace=str(next(_TRACE_NUMBERS)))


@contextlib.contextmanager
def watch_linen_norms(params: Any, inputs: Any) -> Iterator[list[str]]:
    """Lists the paths of the Linen batch norms that a traced function runs on its parameters.

    The layers of other models, such as a teacher's, have their arrays in a closure or in `inputs`.
    """
    paths: list[str] = []
    linen = sys.modules.get("flax.linen")
    if linen is None:
        yield paths
        return
    traced = jax.tree.leaves((params, inputs))
    parameter_ids = {*map(id, jax.tree.leaves(params))}

    def watch(call: Any, arguments: Any, keywords: Any, context: Any) -> Any:
        if isinstance(layer := context.module, linen.BatchNorm):
            own = dict(named_leaves(layer.variables.get("params")))
            sources = jit_arguments.find_sources(own, known=traced).values()
            if all(id(source) in parameter_ids for source in sources):
                paths.append("/".join(layer.path))
        return call(*arguments, **keywords)

    with linen.intercept_methods(watch):
        yield paths


def note_call(plan: Plan, path: str, method: str, arguments: Any, statistics: list[Any]) -> None:
    """Remembers a call of an NNX or Equinox module that has statistics, before it runs.

    Args:
        plan: that of the quantized model, which keeps the record.
        path: of the module in the model.
        method: the name of the method.
        arguments: its inputs and keywords, with `STATE` in place of an Equinox state.
        statistics: the arrays with which the call starts.
    """
    plan.calls = {**plan.calls, (path, method): as_shapes(arguments)}
    if path not in plan.statistics_before_training and is_differentiating():
        # Under `jax.jit`, `find_sources` gives the arrays behind the tracers.
        traced = {str(place): array for place, array in enumerate(statistics)}
        sources = jit_arguments.find_sources(traced)
        # A source may hold the statistics of several replicas.
        first_replicas = (
            np.ravel(np.asarray(source))[: np.size(traced[place])]
            for place, source in sources.items()
            if is_at_hand(source)
        )
        found = take_fingerprints(first_replicas)
        plan.statistics_before_training = {**plan.statistics_before_training, path: found}


def as_shapes(arguments: Any) -> Any:
    """Replaces a call's arrays by their shapes; None if it has objects, which are not kept."""
    is_plain = (is_array(x) or isinstance(x, int | float | str) for x in jax.tree.leaves(arguments))
    if not all(is_plain):
        return None
    return jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype) if is_array(x) else x, arguments
    )


def take_fingerprints(arrays: Iterable[Any]) -> frozenset[bytes]:
    """Returns the bytes of each array that this process can read."""
    return frozenset(np.asarray(array).tobytes() for array in arrays if is_at_hand(array))
