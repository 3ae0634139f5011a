"""Finds the arrays of a checkpoint that are not finite, and tells divergence from bookkeeping.

Healthy runs hold such values too: an initial best loss of infinity, the NaN of one skipped step in
a history, a second moment that has overflowed in one element. Keeping an older checkpoint for them
is harmless, but going back to it would lose work. So there are two levels:

    not finite   any element is NaN or infinite; the last checkpoint in which it was finite is kept
    diverged     most of an array is, or the JAX arrays with a NaN are most of the state; a restart
                 goes back to an earlier checkpoint, unless the run began with such an array

Once a weight is NaN, so are the loss and whole gradients, so the second level follows the first
within a step or two.
"""

import functools
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from .. import processes


class Finding(NamedTuple):
    """What is wrong with an array that is not finite."""

    has_nan: bool
    has_diverged: bool


Findings = dict[str, Finding]  # by the arrays' names; finite arrays are absent


def start_scan(
    arrays: Mapping[str, Any], *, are_device_arrays: bool = False
) -> Callable[[], Findings]:
    """Starts to examine this process's shards; the result waits for the findings.

    It takes almost no time, and the arrays may be donated afterwards. With `are_device_arrays`,
    NumPy arrays count as copies of JAX arrays.
    """
    floats = {name: x for name, x in arrays.items() if _is_float_array(x)}
    measures = {name: [_start_measure(x) for x in _list_shards(x)] for name, x in floats.items()}
    jax_sizes = {
        name: x.size for name, x in floats.items() if are_device_arrays or isinstance(x, jax.Array)
    }
    total_size = sum(x.size for x in floats.values())

    def finish() -> Findings:
        findings = {}
        while measures:  # Popping frees each array as soon as it is examined.
            name, of_shards = measures.popitem()
            findings = merge([findings, *({name: x} for measure in of_shards if (x := measure()))])
        with_nan = [name for name, x in findings.items() if x.has_nan and name in jax_sizes]
        if sum(jax_sizes[name] for name in with_nan) > total_size / 2:
            findings |= dict.fromkeys(with_nan, Finding(has_nan=True, has_diverged=True))
        return findings

    return finish


def merge(parts: Iterable[Mapping[str, Any]]) -> Findings:
    """Combines the findings of several shards or processes."""
    merged: Findings = {}
    for part in parts:
        for name, (has_nan, has_diverged) in part.items():
            known = merged.get(name, Finding(False, False))
            merged[name] = Finding(known.has_nan or has_nan, known.has_diverged or has_diverged)
    return merged


def find_diverged(
    findings: Findings, initial: Mapping[str, Any], *, is_collective: bool
) -> list[str]:
    """Lists the diverged arrays, without those that are not finite in the `initial` state."""
    diverged = []
    for name in sorted(name for name, finding in findings.items() if finding.has_diverged):
        array = initial.get(name)
        if _is_float_array(array):
            is_deliberate = any(_start_measure(x)() for x in _list_shards(array, all_replicas=True))
        else:  # An abstract array has no values, and programs begin with infinity, not with NaN.
            is_deliberate = not findings[name].has_nan
        if not (processes.largest(is_deliberate) if is_collective else is_deliberate):
            diverged.append(name)
    return diverged


def _is_float_array(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array | np.ndarray) and jnp.issubdtype(leaf.dtype, jnp.inexact)


def _list_shards(array: Any, all_replicas: bool = False) -> list[Any]:
    """Lists the shards that this process examines; by default, one process does so for each."""
    if isinstance(array, np.ndarray):
        return [array]
    if array.is_fully_replicated and (array.is_fully_addressable or all_replicas):
        return [array.addressable_data(0)]
    return [x.data for x in array.addressable_shards if all_replicas or x.replica_id == 0]


def _start_measure(shard: Any) -> Callable[[], Finding | None]:
    if _is_on_host(shard):
        # A view costs nothing, and keeps XLA from reusing the memory for a donated array.
        measure = functools.partial(_measure, np.asarray(shard), np)
    else:
        measure = functools.partial(jax.device_get, _measure_on_device(shard))
    size = shard.size

    def finish() -> Finding | None:
        share, has_nan = measure()
        return Finding(bool(has_nan), bool(size > 1 and share > 0.5)) if share else None

    return finish


def _is_on_host(shard: Any) -> bool:
    if isinstance(shard, np.ndarray):
        return True
    is_offloaded = "host" in (shard.sharding.memory_kind or "")
    return is_offloaded or all(device.platform == "cpu" for device in shard.devices())


def _measure(values: Any, numpy: Any) -> tuple[Any, Any]:
    """Returns the share of the elements that are not finite, and whether any is NaN."""
    is_finite = numpy.isfinite(values)
    if numpy is np and is_finite.all():  # the usual case, in one pass
        return 0.0, False
    return numpy.mean(~is_finite), numpy.isnan(values).any()


_measure_on_device = jax.jit(functools.partial(_measure, numpy=jnp))
