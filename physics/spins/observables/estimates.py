"""Curie temperatures and magnons without a simulation.  All of these are estimates.

    mean field        kT = J_0 / 3 for vectors, J_0 for Ising; too high
    random phase      kT = 1 / (3 <1 / (J_0 - J_q + 2 K)>_q); good for small K, too high for large K
    fit of Torelli and Olsen   kT = T_Ising tanh^(1/4)[(6 / z) ln(1 + 0.033 K / J)]; against Monte
                      Carlo of the triangular lattice it is 22% too low at K = J / 10

with J_0 the sum of J over all neighbors, z of them in the plane.

References:
    D. Torelli, T. Olsen, "Calculating critical temperatures for ferromagnetic order in
        two-dimensional materials", 2D Materials 6, 015028, 2019.
"""

import numpy as np

from ...units import BOHR_MAGNETON, BOLTZMANN
from ..model.lattice import BASIS, IN_PLANE
from ..model.model import SpinModel
from ..model.pattern import mirror

ISING = {  # kT / J of the exact solutions
    "honeycomb": 2 / np.log(2 + np.sqrt(3)),
    "square": 2 / np.log(1 + np.sqrt(2)),
    "triangular": 4 / np.log(3),
}


def mean_field(model: SpinModel) -> float:
    """The Curie temperature of a film's strongest layer in mean field, K; an overestimate.

    kT = J_0 <Sz^2>, where J_0 sums J over all neighbors.  The average is over a single spin with
    the anisotropy K: 1/3 without it, and 1 in the limit of Ising spins.

    Example:
        >>> from gossamer.physics.spins import find, mean_field
        >>> round(mean_field(find("VSe2").model(24)))  # Monte Carlo gives 472 K
        849
    """
    exchange = np.max(np.abs(np.asarray(model.exchange)))
    total = model.lattice.coordination * exchange * max(abs(float(model.exchange_anisotropy)), 1.0)
    if model.lattice.layers > 1:
        total += 2 * np.max(np.abs(np.asarray(model.interlayer)))
    if model.spin == "ising":
        return float(total / BOLTZMANN)
    axis = max(float(np.max(np.asarray(model.anisotropy))), 0.0)
    kt = total / 3
    z, measure = np.polynomial.legendre.leggauss(96)
    for _ in range(50):  # <z^2> of a free spin with the anisotropy K
        weight = measure * np.exp(axis / kt * (z**2 - 1))
        kt = 0.5 * (kt + total * np.average(z**2, weights=weight))
    return float(kt / BOLTZMANN)


def random_phase(model: SpinModel, points: int = 96) -> float:
    """The Curie temperature of one layer in the random phase approximation, K.

    It is good for a weak anisotropy, and too high for a strong one.

    Args:
        model: vector spins with an easy axis.
        points: wave vectors along each axis.

    Example:
        >>> from gossamer.physics.spins import find, random_phase
        >>> round(random_phase(find("VSe2").model(24)))  # Monte Carlo gives 472 K
        524
    """
    model = mirror(model)
    gap = 2 * float(np.mean(np.asarray(model.anisotropy)))
    scale = float(model.exchange_anisotropy)
    exchange = float(np.mean(np.asarray(model.exchange)))
    gap += model.lattice.coordination * exchange * (scale - 1)
    if gap <= 0:
        raise ValueError("`model` must have an easy axis; without one the estimate is zero.")
    q = (np.arange(points) + 0.5) / points * 2 * np.pi
    phase = np.stack(np.meshgrid(q, q))
    if model.lattice.kind == "honeycomb":
        factor = np.abs(1 + np.exp(1j * phase[0]) + np.exp(1j * phase[1]))
        cost = np.concatenate([3 - factor, 3 + factor])
    elif model.lattice.kind == "square":
        cost = 4 - 2 * np.cos(phase).sum(0)
    else:
        cost = 6 - 2 * np.cos(phase).sum(0) - 2 * np.cos(phase[0] - phase[1])
    return float(1 / (3 * np.mean(1 / (exchange * cost + gap))) / BOLTZMANN)


def torelli_olsen(model: SpinModel) -> float:
    """The Curie temperature of one layer with an easy axis, by Torelli and Olsen's formula, K.

    The formula is a fit to Monte Carlo simulations (2D Materials 6, 015028, 2019).

    An anisotropic exchange counts as z J (lambda - 1) / 2 in K, which has the same magnon gap.

    Example:
        >>> from gossamer.physics.spins import find, torelli_olsen
        >>> round(torelli_olsen(find("VSe2").model(24)))  # Monte Carlo gives 472 K
        365
    """
    model, lattice = mirror(model), model.lattice
    exchange = float(np.mean(np.asarray(model.exchange)))
    axis = float(np.mean(np.asarray(model.anisotropy)))
    axis += lattice.coordination / 2 * exchange * (float(model.exchange_anisotropy) - 1)
    ratio = max(axis, 0.0) / exchange
    shape = np.tanh(6 / lattice.coordination * np.log(1 + 0.033 * ratio)) ** 0.25
    return float(ISING[lattice.kind] * exchange * shape / BOLTZMANN)


def magnon_energy(model: SpinModel, wave_vector: np.ndarray) -> np.ndarray:
    """Energy of a magnon of one layer of the triangular or square lattice, meV per unit spin.

    E_q = 2 K + mu B + J sum_d (lambda - cos q . d), in classical units: divide by S for spins of
    length S.

    Args:
        model: a ferromagnet, magnetized along z; the field is that along z.
        wave_vector: ``[..., 2]``, 1 / nm.

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel, magnon_energy
        >>> model = SpinModel(Lattice("square"), exchange=10.0, anisotropy=0.5)
        >>> float(magnon_energy(model, np.zeros(2)))  # the gap, 2 K
        1.0
    """
    lattice = model.lattice
    if lattice.kind == "honeycomb":
        raise ValueError("`magnon_energy` takes the triangular or square lattice, got honeycomb.")
    steps = lattice.constant * np.array(IN_PLANE[lattice.kind]) @ BASIS[lattice.kind]
    scale = float(model.exchange_anisotropy)
    cost = np.sum(scale - np.cos(np.asarray(wave_vector) @ steps.T), -1)
    field = np.asarray(model.field, np.float64)
    along = float(field if field.ndim == 0 else field[2])
    exchange, axis = (
        float(np.mean(np.asarray(value))) for value in (model.exchange, model.anisotropy)
    )
    if exchange < 0:
        raise ValueError(
            f"`magnon_energy` takes a ferromagnet, got an exchange of {exchange:g} meV."
        )
    return 2 * axis + float(model.moment) * BOHR_MAGNETON * along + exchange * cost
