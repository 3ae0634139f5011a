"""Lattices distributed over devices: rows on a mesh, edges exchanged by `ppermute`.

Random words depend on the number of a site alone, so that a spread lattice takes the same path as
the whole one, up to the last bits of sums.
"""

from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from ..model.model import SpinModel
from .sampler import Info, Sampler, State

_SPECS: Any = [P(None, None, None, "rows", None), P()]
ROWS = State(*_SPECS)


def spread(make: Callable[..., Sampler], model: SpinModel, mesh: Mesh) -> Sampler:
    """A sampler whose lattice is divided by rows among the devices of a mesh.

    Args:
        make: `metropolis`, `heat_bath` or `over_relaxation`, or a function with the keyword
            `axis_name` that chains them.
        model: its size along a2 must be a multiple of the number of devices.
        mesh: with one axis named "rows".

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel, heat_bath, spread
        >>> model = SpinModel(Lattice("square", (8, 4 * jax.device_count())))
        >>> sampler = spread(heat_bath, model, jax.make_mesh((jax.device_count(),), ("rows",)))
    """
    if tuple(mesh.axis_names) != ("rows",):
        raise ValueError(f"`mesh` must have one axis, 'rows', got {mesh.axis_names}.")
    num = mesh.shape["rows"]
    if model.lattice.size[1] % num:
        raise ValueError(
            f"`size` along a2 must be a multiple of the {num} devices, got {model.lattice.size[1]}."
        )
    local = make(model, axis_name="rows")
    sharding = jax.tree.map(lambda spec: NamedSharding(mesh, spec), ROWS)

    def init(key: jax.Array, temperature, start: str = "random") -> State:
        return jax.device_put(local.init(key, temperature, start), sharding)

    whole: Any = P()
    step = jax.shard_map(
        local.step,
        mesh=mesh,
        in_specs=(P(), ROWS),
        out_specs=(ROWS, Info(whole)),
    )
    return Sampler(init, step, model, local.ergodic)
