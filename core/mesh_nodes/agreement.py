"""Warns if processes pass different batches or initial parameters to the same training step.

JAX treats a process-local array as the global array, and assumes that it is equal on all processes.
If each process passes only its local examples, most examples are silently dropped. If processes
initialize the parameters from different seeds, they train different models.

The check is not part of the compiled step, because a host callback would permanently disable JAX's
compilation cache and fast dispatch for the step. Instead, when the step is first traced, each
process writes sketches (random projections) of its arguments to the key-value store of the
``jax.distributed`` coordinator, and reads the sketches of one other process. This needs no
collective, so a process may reach the step at any time, or never. Of two processes, the later one
always sees the sketches of the earlier one.

A mismatch is a warning and not an error, because the training script can still be valid. A script
that samples its examples at random just has a smaller batch than intended, and gossip makes
different initial parameters converge.
"""

import hashlib
import json
import math
from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from .. import processes
from ..guards import diagnostics, user_warnings
from ..jax_tools import paths
from ..jax_tools.paths import Arrays, Path
from ..replicas.jit_arguments import find_given
from . import state
from .mapping import Nodes

# For so long a call waits for the other process to reach the step, so that both can warn. Its first
# collective would wait anyway. This is less than the 30 seconds in which gloo must connect.
_PATIENCE_SECONDS = 20
_MAX_BYTES = 2**28  # copied to the host, of the batch and of the weights: a fraction of a second
_SKETCHED_ELEMENTS = 2**16  # of each array; other rows and other seeds show in the first ones
# Unlike a checksum, a sketch forgives machines that round differently. Unrelated arrays lie about
# as far apart as they are long; four projections miss that less than once in a billion times.
_NUM_PROJECTIONS, _TOLERANCE = 4, 1e-3

Sketches = dict[str, dict[str, Any]]  # by the array's name: its `part`, `norm` and `projections`

_WARNINGS = {
    "batch": "processes {} and {} pass different examples as `{}`, but JAX treats each process's "
    "array as the global batch, so every node uses only its slice and drops the other examples. "
    "Build a global batch from the per-process examples with "
    "jax.make_array_from_process_local_data(jax.NamedSharding(mesh, {spec}), examples).",
    "weights": "processes {} and {} begin with different values of `{}`, so they train different "
    "models. Initialize the parameters from the same seed in every process, or broadcast them "
    "from process 0 with jax.experimental.multihost_utils.broadcast_one_to_all(params).",
}


@diagnostics.optional(None)
def warn_if_processes_differ(
    arrays: Arrays, examples: Collection[Path], batch_axis: int, nodes: Nodes
) -> None:
    """Compares a step's batch and weights with those of another process, in its first trace.

    Args:
        arrays: the step's arguments.
        examples: the paths of those that have a row for each example.
        batch_axis: the dimension of their examples.
        nodes: on which the step runs.
    """
    if not jax.distributed.is_initialized():
        return
    own, other = jax.process_index(), _choose_other_process(nodes)
    if other is None:
        return
    topic = _name_step(arrays, nodes.mesh)
    if any(_read(topic, own).get(kind) for kind in _WARNINGS):
        return  # Later traces, as for a shorter batch, need not happen in all processes at once.

    given = find_given(arrays)
    values = {path: value for path, value in given.values.items() if _has_numbers(value)}
    batch = {path: value for path, value in values.items() if path in examples}
    weights = {x: value for x, value in values.items() if x not in batch and _is_weight(x, value)}
    # Also without values there is a record: nobody shall wait for a trace that is cached by now.
    ours = {"is_call": given.is_call, "batch": _sketch_all(batch), "weights": _sketch_all(weights)}
    processes.coordinator().key_value_set(f"{topic}/{own}", json.dumps(ours), allow_overwrite=True)

    theirs = _read(topic, other, waits=given.is_call)
    if theirs.get("is_call") != given.is_call:
        return  # What one process alone lowers, as for a report, may be any batch and any weights.
    spec = f"jax.P({'None, ' * batch_axis}{nodes.axis_name!r})"
    for kind, warning in _WARNINGS.items():
        if differing := _find_differing(ours[kind], theirs[kind]):
            message = warning.format(*sorted([own, other]), differing[0], spec=spec)
            user_warnings.warn(message)


def _choose_other_process(nodes: Nodes) -> int | None:
    """Returns the next process along the slow axis, which holds the same shards, or else any."""
    own, mesh = jax.process_index(), nodes.mesh
    owners = np.reshape([device.process_index for device in mesh.devices.flat], mesh.devices.shape)
    owners = np.moveaxis(owners, mesh.axis_names.index(nodes.axis_name), 0)
    owners = owners.reshape(len(owners), -1)  # [positions on the slow axis, devices of each]
    if own not in owners:
        return None
    node, place = np.argwhere(owners == own)[0]
    candidates = [*np.roll(owners[:, place], -node), *owners.flat]
    return next((int(process) for process in candidates if process != own), None)


def _name_step(arrays: Arrays, mesh: jax.sharding.Mesh) -> str:
    """Names a step alike in all processes, even if they pass different numbers of rows."""
    description = repr((sorted(arrays), mesh.device_ids.tolist()))
    return f"gossamer/agreement/{hashlib.sha256(description.encode()).hexdigest()}"


def _read(topic: str, process: int, waits: bool = False) -> dict[str, Any]:
    """Returns what a process has left with the coordinator; an empty record if nothing."""
    key = f"{topic}/{process}"
    try:
        if waits:
            return json.loads(
                processes.coordinator().blocking_key_value_get(key, 1000 * _PATIENCE_SECONDS)
            )
        return json.loads(processes.coordinator().key_value_try_get(key))
    except jax.errors.JaxRuntimeError:  # not found, or not in time
        return {}


def _has_numbers(value: Any) -> bool:
    """Whether a value can be read, unlike a shape, a random key or an array that was donated."""
    if isinstance(value, jax.Array):
        is_key = jnp.issubdtype(value.dtype, jax.dtypes.extended)
        return not is_key and not value.is_deleted() and bool(value.sharding.addressable_devices)
    return isinstance(value, np.ndarray)


def _is_weight(path: Path, value: Any) -> bool:
    """Leaves out what may differ: raw keys, local metrics, and the optimizer's copy of weights.

    That copy is replaced in the first step, if the program has loaded other weights meanwhile.
    """
    is_float = jnp.issubdtype(value.dtype, jnp.inexact)
    return is_float and value.size > 1 and not state.is_in_state(path)


def _sketch_all(values: Arrays) -> Sketches:
    """Sketches the smallest arrays first, so that a new head on pretrained weights is seen."""
    # The legacy generator gives the same numbers in every version of NumPy.
    directions = np.random.RandomState(0).standard_normal((_NUM_PROJECTIONS, _SKETCHED_ELEMENTS))
    sketches, copied_bytes = {}, 0
    for path in sorted(values, key=lambda path: values[path].size):
        if copied_bytes > _MAX_BYTES:
            break
        part, shard = _first_shard(values[path])
        copied_bytes += shard.nbytes
        elements = np.real(shard.flat[:_SKETCHED_ELEMENTS]).astype(np.float64)
        elements = np.where(np.isfinite(elements), elements, 0)
        sketches[paths.show(path)] = {
            "part": part,
            "norm": float(np.linalg.norm(elements)),
            "projections": (directions[:, : len(elements)] @ elements).tolist(),
        }
    return sketches


def _first_shard(value: Any) -> tuple[list[int], np.ndarray]:
    """Returns where the first shard of this process begins in the whole array, and its values."""
    # JAX cannot list the shards of an array that `device_put` has replicated from a single device.
    if isinstance(value, np.ndarray) or value.is_fully_replicated:
        return [0] * value.ndim, np.asarray(jax.device_get(value))

    def corner(shard: jax.Shard) -> list[int]:
        return [piece.start or 0 for piece in shard.index]

    first = min(value.addressable_shards, key=corner)
    return corner(first), np.asarray(jax.device_get(first.data))


def _find_differing(ours: Sketches, theirs: Sketches) -> list[str]:
    """Lists the arrays of which two processes hold the same part, with other values."""
    differing = []
    for name, our in ours.items():
        their = theirs.get(name)
        if their is not None and their["part"] == our["part"]:
            distance = math.dist(our["projections"], their["projections"])
            if distance > _TOLERANCE * max(our["norm"], their["norm"]):
                differing.append(name)
    return differing
