"""The sign pattern of a collinear order, as the couplings favor it.

Without frustration, the signs s_i = +-1 make a ferromagnet of the model: with spins s_i S_i and
couplings |J| it has the same energies and the same transition.  So the magnetization of s_i S_i is
the order parameter of ferromagnets, of layers that point up and down by turns, and of two
sublattices alike.
"""

from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from ...tracing import array_module, as_floats, is_traced, reject_if
from .lattice import Lattice
from .model import SpinModel

Component = Literal["z", "plane", "all"]


def find_pattern(model: SpinModel, component: Component = "z") -> np.ndarray | None:
    """The signs of the sites of each color and layer, as `Lattice.layer_index` numbers them.

    Args:
        model: its couplings count, not field, anisotropy and Dzyaloshinskii-Moriya interaction.
            They must not be traced.
        component: of the spins that order.

    Returns:
        ``[colors, depth]``: +-1, 0 where nothing is; the first site of what hangs together points
        up.  None where couplings compete, as of a triangular antiferromagnet.
    """
    lattice = model.lattice
    signs = np.zeros(lattice.layer_index.shape, int)
    couplings = _list_couplings(model, component)
    for start in zip(*np.nonzero(lattice.occupied), strict=True):
        if signs[start]:
            continue
        signs[start], waiting = 1, [start]
        while waiting:
            here = waiting.pop()
            for there, index in _neighbors(lattice, *here):
                wanted = int(np.sign(couplings[index])) * signs[here]
                if wanted and not signs[there]:
                    signs[there] = wanted
                    waiting.append(there)
                elif wanted and signs[there] != wanted:
                    return None
    return signs


def stagger(model: SpinModel) -> Any:
    """The signs for Sx, Sy and Sz, ``[3, colors, depth, 1, 1]``; 1 where couplings compete."""
    plane, _ = _find_signs(model, "plane")
    axis, _ = _find_signs(model, "z")
    return array_module(plane, axis).stack([plane, plane, axis])[..., None, None]


def mirror(model: SpinModel, component: Component = "z") -> SpinModel:
    """The ferromagnet that has the same energies and transition as a collinear `model`.

    Raises:
        ValueError: if couplings compete.
    """
    _, is_frustrated = _find_signs(model, component)
    message = (
        "`model` has couplings that compete, as antiferromagnetic ones on a triangle do, and no "
        "collinear order."
    )
    return model.replace(
        exchange=reject_if(is_frustrated, message, abs(as_floats(model.exchange))),
        interlayer=abs(as_floats(model.interlayer)),
        exchange_anisotropy=abs(as_floats(model.exchange_anisotropy)),
    )


def _find_signs(model: SpinModel, component: Component) -> tuple[Any, Any]:
    """Returns the signs ``[colors, depth]``, and whether couplings compete; then all are 1."""
    lattice, couplings = model.lattice, _list_couplings(model, component)
    if is_traced(couplings):
        return _propagate_signs(lattice, jax.lax.stop_gradient(couplings))
    signs = find_pattern(model, component)
    return (lattice.occupied.astype(int), True) if signs is None else (signs, False)


def _propagate_signs(lattice: Lattice, couplings: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Does what `_find_signs` does, for traced couplings.

    A site's label is twice the index of the first site that it is known to be connected to, plus
    one if their spins are opposite. The smallest labels spread along the bonds.
    """
    sites = np.arange(lattice.occupied.size, dtype=np.int32).reshape(lattice.occupied.shape)
    bonds = [
        (sites[here], sites[there], index)
        for here in zip(*np.nonzero(lattice.occupied), strict=True)
        for there, index in _neighbors(lattice, *here)
    ]
    sources, targets, indices = np.transpose(bonds)
    is_coupled, flips = couplings[indices] != 0, (couplings[indices] < 0).astype(jnp.int32)

    def offered(labels: jax.Array) -> jax.Array:
        """The label that each bond asks of its target."""
        return jnp.where(is_coupled, labels[sources] ^ flips, labels[targets])

    def spread(_: Any, labels: jax.Array) -> jax.Array:
        return labels.at[targets].min(offered(labels))

    # The first pass stands outside the loop, so that under `shard_map` the carry has its type.
    labels = jax.lax.fori_loop(1, sites.size, spread, spread(0, jnp.asarray(2 * sites.ravel())))
    is_frustrated = jnp.any(offered(labels) != labels[targets])
    signs = jnp.where(is_frustrated, 1, 1 - 2 * (labels % 2))
    return signs.reshape(sites.shape) * lattice.occupied, is_frustrated


def _list_couplings(model: SpinModel, component: Component) -> Any:
    """The exchange of a spin `component` in each layer, and then across each gap, meV."""
    xp = array_module(model.exchange, model.interlayer, model.exchange_anisotropy)
    layers = model.lattice.layers
    exchange = xp.broadcast_to(as_floats(model.exchange), (layers,))
    if component == "z":
        exchange = exchange * as_floats(model.exchange_anisotropy)
    gaps = xp.broadcast_to(as_floats(model.interlayer), (max(layers - 1, 1),))
    return xp.concatenate([exchange, gaps])


def _neighbors(lattice: Lattice, color: int, depth: int):
    """Yields (color, depth) of each neighbor of a site, and the bond's index in `_list_couplings`.

    Neighbors beyond an open surface, or in the empty layer of the storage, are left out.
    """
    layer = lattice.layer_index[color, depth]
    for bond in lattice.bonds[color]:
        there = depth + bond.offset[0]
        if lattice.periodic[2]:
            there %= lattice.layer_index.shape[1]
        if not 0 <= there < lattice.layer_index.shape[1] or not lattice.occupied[bond.color, there]:
            continue
        up = bond.direction[2] > 0
        # Gap l lies above layer l.
        gap = np.clip(layer if up else layer - 1, 0, max(lattice.layers - 2, 0))
        yield (bond.color, there), lattice.layers + gap if bond.across else layer
