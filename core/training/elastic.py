"""Fault-tolerant, elastic training: a training function under Ray Train.

Ray Train watches the workers, and restarts all of them when one fails or the number of hosts
changes. `_ray_train` adapts it; this file needs no Ray until it is called.
"""

from collections.abc import Callable

from ..asynchrony import _ray_cluster
from ..guards import extras


def run_elastic[Result](
    train: Callable[[], Result],
    num_workers: int | tuple[int, int],
    *,
    gpus_per_worker: int = 0,
    max_failures: int = 20,
) -> Result:
    """Runs a multi-host training function, and restarts it when hosts fail, leave or return.

    It uses Ray Train on the cluster of ``gossamer head`` that `RAY_ADDRESS` names, or else on a
    temporary cluster on this machine. Each worker is one process of ``jax.distributed``, and takes
    one of the ``--cpus`` of a host.

    Args:
        train: the function that every worker calls after each restart. It must build its mesh from
            ``jax.process_count()``, and resume with a `Checkpointer`. It is pickled, and the
            modules that it imports must be installed on every host.
        num_workers: the minimum and maximum number of workers, or a fixed number. Below the
            minimum, training waits for hosts.
        gpus_per_worker: the number of GPUs of each worker; 0 trains on CPUs. It is an error if JAX
            cannot use them.
        max_failures: the number of failures to recover from in the entire run; -1 for no limit.
            A restart after SIGTERM to a host, or for a new host, is no failure.

    Returns:
        The result of `train` in the first worker. Return NumPy arrays, not sharded ones.

    Raises:
        RuntimeError: with the workers' errors, after more than `max_failures` failures.
        SystemExit: on SIGTERM or Ctrl-C, once the workers have saved.

    Example:
        ``run_elastic(train, num_workers=(2, 8))`` trains on up to eight hosts, and goes on for as
        long as two are left. docs/two_machines.md has a complete script.
    """
    if not callable(train):
        raise TypeError(f"`train` must be a function without arguments, got {train!r:.60}.")
    bounds = num_workers if isinstance(num_workers, tuple) else (num_workers, num_workers)
    are_integers = len(bounds) == 2 and all(isinstance(bound, int) for bound in bounds)
    if not are_integers or not 1 <= bounds[0] <= bounds[1]:
        raise ValueError(
            "`num_workers` must be a positive integer, or a tuple (minimum, maximum) of them, got "
            f"{num_workers!r}."
        )
    for name, value, least in (
        ("gpus_per_worker", gpus_per_worker, 0),
        ("max_failures", max_failures, -1),
    ):
        if not isinstance(value, int) or value < least:
            raise ValueError(f"`{name}` must be an integer of at least {least}, got {value!r}.")
    extras.require("elastic", "ray", "pandas")
    from . import _ray_train

    with _ray_cluster.cluster(num_cpus=bounds[1], show_output=True):
        return _ray_train.fit(train, bounds, gpus_per_worker, max_failures)
