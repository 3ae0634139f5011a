"""Logs a mesh axis over which a training step shards its data, but exchanges nothing.

The devices along such an axis train separate models. That is right for an ensemble or a sweep, and
a mistake if a transform was forgotten, so it merits a log message and no warning.

A transform runs while the step is still being traced. The collectives before it are read from the
unfinished jaxpr, and the transforms after it from the closures of the optimizer. Both come from
the call stack; under a version of JAX whose frames look different, nothing is logged.

Such an axis is "idle". `axis_name` is the axis over which the calling optimizer transform
communicates, and "frames" are Python stack frames. `diagnostics.optional(default)` makes a function
return `default` if such an inspection fails.
"""

import functools
import inspect
import weakref
from collections.abc import Iterable, Iterator, Sequence
from types import FrameType
from typing import Any

import jax
from jax.extend.core import jaxprs_in_params

from ..guards import diagnostics, user_warnings
from ..jax_tools import annotations, jaxprs
from .chain_order import callers

# The operations that move values between devices; `axis_index` and `pvary` also name an axis.
_COLLECTIVES = ("psum", "pmax", "pmin", "ppermute", "all_", "reduce_scatter", "ragged_all_to_all")
_CHECKED = weakref.WeakSet[Any]()  # the traces of steps, each of which has several transforms


@diagnostics.optional(None)
def log_idle_axes(axis_name: str) -> None:
    """Logs the other `shard_map` axes that shard the step's inputs but have no collective."""
    mesh = jax.sharding.get_abstract_mesh()
    other_axes = [axis for axis in mesh.manual_axes if axis != axis_name and mesh.shape[axis] > 1]
    if axis_name not in mesh.manual_axes or not other_axes:
        return
    frames, in_specs = _find_shard_map_frames(axis_name)
    traces = _list_traces(frames)
    # The last trace is the whole step's. Each of its transforms calls this; one check is enough.
    if not traces or traces[-1] in _CHECKED:
        return
    _CHECKED.add(traces[-1])

    sharded = {axis for spec in in_specs for entry in spec for axis in annotations.as_axes(entry)}
    # An axis that any transform of the optimizer names may still get a collective later on.
    idle = sharded.intersection(other_axes) - _collect_optimizer_strings(frames)
    for trace in traces:
        if idle:
            # These are the equations that JAX has recorded so far.
            idle -= set(_list_exchanged_axes(trace.frame.get_eqns()))
    for axis in sorted(idle):
        user_warnings.log(
            f"the optimizer exchanges nothing over the mesh axis {axis!r}, so the "
            f"{mesh.shape[axis]} replicas along it train separate models. To train one model, "
            f"average the gradients with `jax.lax.pmean(gradients, {axis!r})`, or wrap the "
            f"optimizer in `gossamer.dpsgd(..., axis_name={axis!r})`. Ignore this message for an "
            "ensemble, or if the step averages the weights after the update."
        )


def _find_shard_map_frames(axis_name: str) -> tuple[list[FrameType], Sequence[jax.P]]:
    """Returns the frames inside the traced ``shard_map`` over an axis, and its `in_specs`."""
    frames = []
    for frame in callers():
        # This private function of JAX traces the body of a `shard_map`.
        is_shard_map = frame.f_code.co_name == "_shard_map_staging"
        if is_shard_map and axis_name in frame.f_locals["newly_manual_axes"]:
            return frames, frame.f_locals["in_specs"]
        frames.append(frame)
    return [], ()  # Without `jit`, `shard_map` runs one operation at a time, and keeps no jaxpr.


def _list_traces(frames: Iterable[FrameType]) -> list[Any]:
    """Returns the traces of the step's loops and branches, and last the trace of the step."""
    # JAX's `trace_to_jaxpr...` functions each record one jaxpr, in their local variable `trace`.
    builders = (x for x in frames if x.f_code.co_name.startswith("trace_to_jaxpr"))
    return [frame.f_locals["trace"] for frame in builders if "trace" in frame.f_locals]


def _list_exchanged_axes(equations: Iterable[Any]) -> Iterator[str]:
    """Yields the mesh axes of all collectives, except those of scalars such as the loss."""
    for outer in equations:
        nested = []  # the equations inside a loop, branch or call
        for jaxpr in jaxprs_in_params(outer.params):
            nested.extend(jaxprs.walk(jaxpr))
        for equation in (outer, *nested):
            is_collective = equation.primitive.name.startswith(_COLLECTIVES)
            results: list[Any] = [variable.aval for variable in equation.outvars]
            if is_collective and any(result.size > 1 for result in results):
                # Reductions call the parameter "axes", and the other collectives "axis_name".
                # It is a name or a tuple of names; `leaves` flattens that, and drops None.
                axes = [equation.params.get("axes"), equation.params.get("axis_name")]
                yield from jax.tree.leaves(axes)


def _collect_optimizer_strings(frames: Iterable[FrameType]) -> set[str]:
    """Collects all strings that the running optimizer refers to, which include its axis names.

    Transforms that have not run yet have left no collective in the jaxpr. But the closure of a
    running ``optax.chain`` holds all its transforms, and their closures hold their `axis_name`.
    """
    pending: list[Any] = []
    for frame in frames:
        module = frame.f_globals.get("__name__", "")
        # Skip the frames of `learners.parallelize`, which name mesh axes but send nothing.
        if module.startswith(("optax.", "gossamer.core.")) and not module.endswith(".learners"):
            names = (*frame.f_code.co_freevars, "self")  # the closure's variables, or an object
            pending += [frame.f_locals.get(name) for name in names]

    # Follow all references from there. Objects are keyed by identity, as they may be unhashable.
    found: dict[int, Any] = {}
    while pending:
        value = pending.pop()
        if id(value) not in found:
            found[id(value)] = value
            pending += _list_parts(value)
    return {value for value in found.values() if isinstance(value, str)}


def _list_parts(value: Any) -> Sequence[Any]:
    """Returns the objects that a closure, partial, method or container refers to directly."""
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, dict):
        return list(value.values())
    if isinstance(value, functools.partial):
        return [value.func, *value.args, *value.keywords.values()]
    if inspect.ismethod(value):
        return [value.__self__]
    if inspect.isfunction(value):
        return [cell.cell_contents for cell in value.__closure__ or () if not _is_empty(cell)]
    if type(value).__module__.startswith("optax."):  # such as `MultiSteps`
        return list(getattr(value, "__dict__", {}).values())
    return ()


def _is_empty(cell: Any) -> bool:
    """Tells whether a closure's variable has never been assigned."""
    try:
        _ = cell.cell_contents
    except ValueError:
        return True
    return False
