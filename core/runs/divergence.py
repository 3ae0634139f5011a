"""Finds the arrays of a checkpoint that are not finite, and decides if training has diverged.

Healthy runs hold such values too: an initial best loss of infinity, the accuracies of absent
classes, a second moment that has overflowed in one element. Keeping an older checkpoint for them
is harmless, so the last one in which an array was finite always stays. Going back to it costs
work, so a restart does that only if the weights are affected. No state names its weights, but:

    weights start random     Metrics start constant. Once a weight is NaN, so are the loss and whole
                             gradients, and other arrays follow within a step or two.
    or they are the state    Weights that start constant belong to a linear model. They are most of
                             the state, and lose every element.

An array that is not finite in the initial state is so on purpose.

A finding describes the non-finite values of one array. A suspect is an array that is mostly not
finite in a checkpoint, but finite in the initial state. An abstract array is a
`jax.ShapeDtypeStruct`. With `is_collective`, all processes make the call and get the same answer.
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
    is_mostly_affected: bool  # most of a shard is non-finite, or NaN arrays are most of the state
    is_wholly_affected: bool  # all of a shard is non-finite
    is_scattered: bool  # False if only whole rows are, as when one model of a sweep diverges


class Divergence(NamedTuple):
    """The evidence that the weights of a checkpoint have diverged."""

    name: str  # of one array
    is_most_of_state: bool  # Otherwise, it is a guess.


Findings = dict[str, Finding]  # by the arrays' names; finite arrays are absent


def start_scan(
    arrays: Mapping[str, Any], *, are_device_arrays: bool = False
) -> Callable[[], Findings]:
    """Starts scanning this process's shards for non-finite values, without blocking.

    Returns a function that waits for the findings. The arrays may be donated before it is called.

    If JAX arrays with scattered NaNs make up most of the state, each of them is marked as mostly
    affected, however few NaNs it has. NumPy arrays take no part in that rule, unless
    `are_device_arrays` says that they are host copies of JAX arrays.
    """
    floats = {name: x for name, x in arrays.items() if _is_float_array(x)}
    pending_scans = {
        name: [_start_shard_scan(x) for x in _list_shards(x)] for name, x in floats.items()
    }
    jax_sizes = {
        name: x.size for name, x in floats.items() if are_device_arrays or isinstance(x, jax.Array)
    }
    total_size = sum(x.size for x in floats.values())

    def finish() -> Findings:
        """Waits for the scans of all shards; returns a finding for each non-finite array."""
        findings = {}
        while pending_scans:  # Popping frees each array as soon as it is examined.
            name, shard_scans = pending_scans.popitem()
            for wait_for_finding in shard_scans:
                if shard_finding := wait_for_finding():  # None for a finite shard
                    findings = merge([findings, {name: shard_finding}])
        # NaNs that fill whole rows and spare all others do not count as scattered, since they may
        # be one diverged model of a sweep.
        with_scattered_nan = [
            name
            for name, finding in findings.items()
            if finding.has_nan and finding.is_scattered and name in jax_sizes
        ]
        affected_size = sum(jax_sizes[name] for name in with_scattered_nan)
        if affected_size > total_size / 2:
            for name in with_scattered_nan:
                findings[name] = findings[name]._replace(is_mostly_affected=True)
        return findings

    return finish


def merge(parts: Iterable[Mapping[str, Any]]) -> Findings:
    """Combines the findings of several shards or processes."""
    merged: Findings = {}
    for part in parts:
        for name, flags in part.items():
            known = merged.get(name, Finding(False, False, False, False))
            # A flag holds for an array if it holds for any of its shards.
            merged[name] = Finding(*(old or new for old, new in zip(known, flags, strict=True)))
    return merged


def list_suspects(
    findings: Findings, initial: Mapping[str, Any], *, is_collective: bool
) -> list[str]:
    """Lists the arrays that are mostly not finite, but were finite in the `initial` state."""
    suspects = []
    for name in sorted(name for name, finding in findings.items() if finding.is_mostly_affected):
        array = initial.get(name)
        if _is_float_array(array):
            shards = _list_shards(array, all_replicas=True)
            # A scan returns None for a finite shard.
            starts_non_finite = any(_start_shard_scan(shard)() for shard in shards)
        else:
            # The initial values are unknown. A script may well begin with infinity, as for its best
            # loss, but hardly with NaN.
            starts_non_finite = not findings[name].has_nan
        if not _holds_anywhere(starts_non_finite, is_collective):
            suspects.append(name)
    return suspects


def judge(
    findings: Findings, initial: Mapping[str, Any], *, is_collective: bool
) -> Divergence | None:
    """Decides whether a checkpoint's weights have diverged, by the module docstring's rules.

    `initial` has the arrays of a new run, which show the ones that are initialized randomly.
    Returns the name of an affected array and whether the verdict is certain, or None if the
    checkpoint looks healthy.
    """
    sizes = {name: x.size for name, x in initial.items() if _has_float_dtype(x)}
    suspects = list_suspects(findings, initial, is_collective=is_collective)
    suspects = [name for name in suspects if name in sizes]

    def are_most_of_state(names: list[str]) -> bool:
        is_most = sum(sizes[name] for name in names) > sum(sizes.values()) / 2
        return _holds_anywhere(is_most, is_collective)

    if not suspects:
        return None
    randomly_initialized = [
        x for x in suspects if _holds_anywhere(_has_distinct_values(initial[x]), is_collective)
    ]
    # The first rule: weights start random, and take most of the state with them.
    if randomly_initialized and are_most_of_state(suspects):
        return Divergence(randomly_initialized[0], is_most_of_state=True)
    # The second rule: weights that start constant are most of the state, and lose every element.
    all_non_finite = [name for name in suspects if findings[name].is_wholly_affected]
    if all_non_finite and are_most_of_state(all_non_finite):
        return Divergence(all_non_finite[0], is_most_of_state=True)
    # The rest are guesses. Small random weights, such as adapters on a frozen model, are not most
    # of the state, but take other arrays with them.
    if randomly_initialized and len(suspects) > 1:
        return Divergence(randomly_initialized[0], is_most_of_state=False)
    # An abstract initial array has no values that could show whether it starts random.
    abstract = [name for name in suspects if not _is_float_array(initial[name])]
    if abstract and are_most_of_state(abstract):
        name = (randomly_initialized or abstract)[0]
        return Divergence(name, is_most_of_state=False)
    return None


def _holds_anywhere(condition: bool, is_collective: bool) -> bool:
    """Whether `condition` is true in any process; without `is_collective`, in this one."""
    return bool(processes.largest(condition)) if is_collective else condition


def _has_distinct_values(array: Any) -> bool:
    """Whether an array has different elements in this process, as after a random initialization."""
    if not _is_float_array(array) or not array.size:
        return False
    values = np.asarray(_list_shards(array, all_replicas=True)[0])
    return bool((values != values.flat[0]).any())


def _has_float_dtype(leaf: Any) -> bool:
    return isinstance(leaf, jax.ShapeDtypeStruct | jax.Array | np.ndarray) and jnp.issubdtype(
        leaf.dtype, jnp.inexact
    )


def _is_float_array(leaf: Any) -> bool:
    return _has_float_dtype(leaf) and not isinstance(leaf, jax.ShapeDtypeStruct)


def _list_shards(array: Any, all_replicas: bool = False) -> list[Any]:
    """Lists the shards of an array that this process must scan.

    Of a shard that several devices hold, only the first copy is listed, so that the processes
    together scan each element once. With `all_replicas`, each process lists all that it holds.
    """
    if isinstance(array, np.ndarray):
        return [array]
    if array.is_fully_replicated and (array.is_fully_addressable or all_replicas):
        return [array.addressable_data(0)]
    return [x.data for x in array.addressable_shards if all_replicas or x.replica_id == 0]


def _start_shard_scan(shard: Any) -> Callable[[], Finding | None]:
    """Starts checking one shard; the returned function gives its `Finding`, or None if finite."""
    if _is_on_host(shard):
        # A view costs nothing, and keeps XLA from reusing the memory for a donated array.
        get_statistics = functools.partial(_measure, np.asarray(shard), np)
    else:
        get_statistics = functools.partial(jax.device_get, _measure_on_device(shard))
    size = shard.size

    def finish() -> Finding | None:
        """Waits for the shard's statistics; returns its `Finding`, or None if it is finite."""
        non_finite_fraction, has_nan, has_finite, is_scattered = get_statistics()
        if not non_finite_fraction:
            return None
        has_several = size > 1  # A single value, such as the last loss, shows nothing.
        return Finding(
            has_nan=bool(has_nan),
            is_mostly_affected=has_several and bool(non_finite_fraction > 0.5),
            is_wholly_affected=has_several and not has_finite,
            is_scattered=bool(is_scattered),
        )

    return finish


def _is_on_host(shard: Any) -> bool:
    if isinstance(shard, np.ndarray):
        return True
    is_offloaded = "host" in (shard.sharding.memory_kind or "")
    return is_offloaded or all(device.platform == "cpu" for device in shard.devices())


def _measure(values: Any, numpy: Any) -> tuple[Any, Any, Any, Any]:
    """Returns (non-finite fraction, has_nan, has_finite, is_scattered) of an array's elements.

    Non-finite values are scattered, unless they fill some rows entirely and spare all others, as
    when one model of a sweep diverges: [[nan, 1], [1, 1]] is scattered, [[nan, nan], [1, 1]] not.

    `numpy` is the module to compute with: `np` on the host, or `jnp` under `jax.jit`.
    """
    is_finite = numpy.isfinite(values)
    if numpy is np and is_finite.all():  # the usual case, in one pass
        return 0.0, False, True, False
    is_scattered = True
    if values.ndim > 1:
        row_axes = tuple(range(1, values.ndim))
        has_mixed_row = (is_finite.any(row_axes) != is_finite.all(row_axes)).any()
        spares_no_row = ~is_finite.any()
        is_scattered = has_mixed_row | spares_no_row
    return numpy.mean(~is_finite), numpy.isnan(values).any(), is_finite.any(), is_scattered


_measure_on_device = jax.jit(functools.partial(_measure, numpy=jnp))
