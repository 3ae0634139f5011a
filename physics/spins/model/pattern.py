"""The sign pattern of a collinear order, as the couplings favor it.

Without frustration, the signs s_i = +-1 make a ferromagnet of the model: with spins s_i S_i and
couplings |J| it has the same energies and the same transition.  So the magnetization of s_i S_i is
the order parameter of ferromagnets, of layers that point up and down by turns, and of two
sublattices alike.
"""

from typing import Literal

import numpy as np
from jax.core import Tracer

from .model import SpinModel

Component = Literal["z", "plane", "all"]


def find_pattern(model: SpinModel, component: Component = "z") -> np.ndarray | None:
    """The signs of the sites of each color and layer, as `Lattice.layer_index` numbers them.

    Args:
        model: its couplings count, not field, anisotropy and Dzyaloshinskii-Moriya interaction.
        component: of the spins that order.

    Returns:
        ``[colors, depth]``: +-1, 0 where nothing is; the first site of what hangs together points
        up.  None where couplings compete, as of a triangular antiferromagnet.
    """
    lattice = model.lattice
    signs = np.zeros(lattice.layer_index.shape, int)
    numbers = model.exchange, model.interlayer, model.exchange_anisotropy
    if any(isinstance(number, Tracer) for number in numbers):
        return lattice.occupied.astype(int)
    for start in zip(*np.nonzero(lattice.occupied), strict=True):
        if signs[start]:
            continue
        signs[start], waiting = 1, [start]
        while waiting:
            here = waiting.pop()
            for there, coupling in _neighbors(model, component, *here):
                wanted = int(np.sign(coupling)) * signs[here]
                if wanted and not signs[there]:
                    signs[there] = wanted
                    waiting.append(there)
                elif wanted and signs[there] != wanted:
                    return None
    return signs


def stagger(model: SpinModel) -> np.ndarray:
    """The signs for Sx, Sy and Sz, ``[3, colors, depth, 1, 1]``; 1 where couplings compete."""
    patterns = [find_pattern(model, "plane"), find_pattern(model, "z")]
    plane, axis = (model.lattice.occupied * 1 if signs is None else signs for signs in patterns)
    return np.stack([plane, plane, axis])[..., None, None]


def mirror(model: SpinModel, component: Component = "z") -> SpinModel:
    """The ferromagnet that has the same energies and transition as a collinear `model`.

    Raises:
        ValueError: if couplings compete.
    """
    if find_pattern(model, component) is None:
        raise ValueError(
            "`model` has couplings that compete, as antiferromagnetic ones on a triangle do, and "
            "no collinear order."
        )
    return model.replace(
        exchange=np.abs(model.exchange),
        interlayer=np.abs(model.interlayer),
        exchange_anisotropy=np.abs(model.exchange_anisotropy),
    )


def _neighbors(model: SpinModel, component: Component, color: int, depth: int):
    """Yields (color, depth) of each neighbor of a site, and the coupling to it in meV.

    The coupling is that of the spins' `component`. Neighbors beyond an open surface, or in the
    empty layer of the storage, are left out.
    """
    lattice = model.lattice
    layer = lattice.layer_index[color, depth]
    exchange = np.broadcast_to(model.exchange, lattice.layers)[layer]
    if component == "z":
        exchange = exchange * np.asarray(model.exchange_anisotropy)
    gaps = np.broadcast_to(model.interlayer, max(lattice.layers - 1, 1))
    for bond in lattice.bonds[color]:
        there = depth + bond.offset[0]
        if lattice.periodic[2]:
            there %= lattice.layer_index.shape[1]
        if not 0 <= there < lattice.layer_index.shape[1] or not lattice.occupied[bond.color, there]:
            continue
        up = bond.direction[2] > 0
        # Gap l lies above layer l.
        gap = gaps[np.clip(layer if up else layer - 1, 0, len(gaps) - 1)]
        yield (bond.color, there), gap if bond.across else exchange
