"""Compiled steps of a cluster of CPUs, which each process keeps for its next start.

JAX's own cache serves only the first process there: no other writes to it, and each looks for a key
of its own. So these programs are kept beside it, or in gossamer's cache folder if JAX has none.

A "program" is a compiled XLA executable, and a "cluster" is a run with several processes.
"""

import functools
from collections.abc import Collection
from pathlib import Path
from typing import Any

import jax
from jax.core import Tracer

from .. import processes
from ..files import caching
from . import compiled


def keep_programs(
    jitted: jax.stages.Wrapped, mesh: Any, static_argnums: Collection[int]
) -> jax.stages.Wrapped:
    """Makes a jitted function load its programs from the cache, if `mesh` is a cluster of CPUs."""
    devices = list(mesh.devices.flat)
    if not processes.are_several() or devices[0].platform != "cpu":
        return jitted
    programs: dict[Any, jax.stages.Compiled] = {}

    @functools.wraps(jitted, updated=())
    def call(*arguments: Any) -> Any:
        """Runs the executable for these arguments, which its first call loads or compiles."""
        arrays = [x for i, x in enumerate(arguments) if i not in static_argnums]
        leaves, tree = jax.tree.flatten(arrays)
        if any(isinstance(x, Tracer) for x in leaves):  # part of another program
            return jitted(*arguments)
        static = tuple(x for i, x in enumerate(arguments) if i in static_argnums)
        # As in `jax.jit`: one executable for each set of static values, structure and array types.
        key = static, tree, *map(_describe, leaves)
        if key not in programs:
            programs[key] = compiled.load_lowered(_find_root(), jitted.lower(*arguments), devices)
        return programs[key](*arrays)

    # Callers may still use it as a jitted function.
    wrapper: Any = call
    for name in ("lower", "trace", "eval_shape", "clear_cache"):
        setattr(wrapper, name, getattr(jitted, name))
    return wrapper


def _describe(leaf: Any) -> tuple[Any, ...]:
    """Returns all of an argument that a compiled program depends on."""
    kind = jax.typeof(leaf)
    return kind.shape, kind.dtype, kind.weak_type, getattr(leaf, "sharding", None)


def _find_root() -> Path:
    """Finds the folder of the programs; JAX's cache may be a bucket, which has no such folder."""
    jax_cache_dir = jax.config.values["jax_compilation_cache_dir"]
    is_local = jax_cache_dir and "://" not in jax_cache_dir
    return (Path(jax_cache_dir) if is_local else caching.cache_dir()) / "cluster-programs"
