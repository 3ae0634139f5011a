"""Independent training runs that share one program, so that small ones fill an accelerator.

A run is a pure function of arrays that differ from run to run: its initial weights, learning rates
and the indices of its batches. It scans its steps, so the host waits only for its end. An
accelerator maps as many runs at once as fit its memory, and several accelerators share them. A CPU
gains nothing from that, and takes one run at a time.
"""

import functools
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax
import jax.numpy as jnp

from .. import parallelize

# The rest is left to the stacked inputs, the evaluation, and the allocator's fragmentation.
_MEMORY_SHARE = 0.5


def has_accelerator() -> bool:
    """Tells whether runs are mapped together."""
    return jax.default_backend() != "cpu"


def map_runs(
    function: Callable[..., Any], runs: Iterable[Any], shared: Any = (), **options: Any
) -> Iterator[Any]:
    """Yields ``function(run, shared, **options)`` for each run.

    Args:
        function: a pure function. Each distinct function, with its options, is compiled once.
        runs: pytrees of equal shapes. They are read only when their turn comes.
        shared: a pytree of arrays that all runs read, such as the data set.
        options: hashable values, such as the network.
    """
    program = function, tuple(options.items())
    runs = iter(runs)
    first = next(runs, None)
    if first is None:
        return
    at_once = _count_fitting(program, first, shared) if has_accelerator() else 1
    for group in itertools.batched(itertools.chain([first], runs), at_once):  # noqa: B911
        if len(group) == 1:
            yield _run_one(program, group[0], shared)
            continue
        # A search asks for fewer and fewer runs. Rounding their number up to a power of two
        # limits its compilations.
        size = min(at_once, 1 << (len(group) - 1).bit_length())
        padded = itertools.islice(itertools.cycle(group), size)
        results = _run_many(program, jax.tree.map(lambda *x: jnp.stack(x), *padded), shared)
        for number in range(len(group)):
            yield _take(results, number)


def _count_fitting(program: Any, run: Any, shared: Any) -> int:
    """Returns how many runs fit the devices' memory, by the compiler's count for one."""
    memory: Any = _run_one.lower(program, run, shared).compile().memory_analysis()
    shared_bytes = sum(x.nbytes for x in jax.tree.leaves(shared))
    # The compiler drops the arguments that a program does not read.
    run_bytes = max(memory.argument_size_in_bytes - shared_bytes, 0)
    run_bytes += memory.temp_size_in_bytes + memory.output_size_in_bytes
    fitting = int((_MEMORY_SHARE * _device_bytes() - shared_bytes) // run_bytes)
    return max(fitting, 1) * jax.device_count()


def _device_bytes() -> int:
    statistics: Any = jax.local_devices()[0].memory_stats()
    return statistics["bytes_limit"]


@jax.jit(static_argnums=0)
def _run_one(program: Any, run: Any, shared: Any) -> Any:
    function, options = program
    return function(run, shared, **dict(options))


@jax.jit(static_argnums=0)
def _run_many(program: Any, runs: Any, shared: Any) -> Any:
    run_one = functools.partial(_run_one, program, shared=shared)
    num_runs = len(jax.tree.leaves(runs)[0])
    return parallelize(run_one, num_runs, engine="auto", axis_name="run")(runs)


@jax.jit
def _take(results: Any, number: int) -> Any:
    return jax.tree.map(lambda x: x[number], results)
