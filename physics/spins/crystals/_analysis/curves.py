"""Averages of runs against temperature, and the energies between their temperatures.

For N spins with the energy e of one and the order parameter m of n components:

    susceptibility   N (<m^2> - <m>^2) / kT
    specific heat    N (<e^2> - <e>^2) / (kT)^2
    Binder cumulant  (n + 2) / 3 - n <m^4> / (3 <m^2>^2),   2/3 in order and 0 in disorder

The energies of all temperatures together give their distribution at any one between.  Where two
phases coexist it has two peaks, a latent heat apart.

References:
    A. M. Ferrenberg, R. H. Swendsen, "Optimized Monte Carlo data analysis", Physical Review Letters
        63, 1195, 1989.
    M. S. S. Challa, D. P. Landau, K. Binder, "Finite-size effects at temperature-driven first-order
        transitions", Physical Review B 34, 1841, 1986.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from scipy.integrate import cumulative_trapezoid
from scipy.optimize import minimize
from scipy.special import logsumexp, softmax

from ....units import BOLTZMANN
from ...observables.errors import estimate, jackknife
from ..saved_runs import Run

QUANTITIES = ("order", "susceptibility", "specific_heat", "binder", "energy", "magnetization")
MOST_ENERGIES = 4000  # samples of each temperature that are reweighted; more are thinned out
BINS = 40  # of the histogram of energies


class Peak(NamedTuple):
    """Where the specific heat is largest, and the energies there."""

    temperature: float  # K
    error: float  # K
    is_inside: bool  # whether it lies between the run's temperatures, not at an end of them
    kurtosis: float  # of the energy: 3 for one Gaussian, 1 for two sharp peaks
    latent_heat: float  # meV a spin: the distance of the means of the lower and the upper half
    histogram: np.ndarray  # [2, bins]: energy of a spin in meV, and its density


def average(run: Run) -> dict[str, np.ndarray]:
    """Returns value, error and autocorrelation time, ``[3, num]``, of each of the `QUANTITIES`."""
    rows = [_average(run, index) for index in range(len(run.temperatures))]
    return dict(zip(QUANTITIES, np.array(rows).transpose(1, 2, 0), strict=True))


def _average(run: Run, index: int) -> list:
    """Returns value, error and autocorrelation time of the `QUANTITIES` at one temperature."""
    num_spins, components = len(run.spins), len(run.supercell.tables.modes) // 2
    kt, squares, energy = BOLTZMANN * run.temperatures[index], run.order[index], run.energy[index]
    # Centering the energy keeps its variance from being a difference of large numbers.
    order, offset = np.sqrt(squares), energy - energy.mean()

    def variance(means):
        """Computes N (<x^2> - <x>^2) from the means of x^2 and x."""
        return num_spins * (means[0] - means[1] ** 2)

    def cumulant(means):
        """Computes the Binder cumulant, 2/3 in order and 0 in disorder, from <m^2> and <m^4>."""
        return (components + 2 - components * means[1] / max(means[0] ** 2, 1e-300)) / 3

    return [
        # Order parameter, susceptibility, specific heat, Binder cumulant, energy, magnetization.
        estimate(order),
        jackknife(lambda means: variance(means) / kt, squares, order),
        jackknife(lambda means: variance(means) / kt**2, offset**2, offset),
        jackknife(cumulant, squares, squares**2),
        estimate(energy),
        estimate(run.magnetization[index]),
    ]


def average_sublattices(run: Run) -> np.ndarray:
    """Averages the magnetization of each sublattice; NaN with fewer than two samples.

    Returns:
        Value, error and autocorrelation time, ``[3, num, sites of a cell]``.
    """
    sites, num, replicas, samples = run.sublattices.shape
    if replicas * samples < 2:
        return np.full((3, num, sites), np.nan)
    return np.transpose([[estimate(series) for series in site] for site in run.sublattices])


def join(runs: Sequence[Run]) -> tuple[np.ndarray, dict[str, np.ndarray]]:
    """Joins the averages of a block's runs; each replaces those before it in its range.

    Returns:
        The temperatures, and the curves of the `QUANTITIES` and of the "sublattices".
    """
    curves = [average(run) | {"sublattices": average_sublattices(run)} for run in runs]
    temperatures, joined = runs[0].temperatures, curves[0]
    for run, averages in zip(runs[1:], curves[1:], strict=True):
        low, high = run.temperatures[[0, -1]] * (0.999, 1.001)  # and what nearly repeats its ends
        kept = (temperatures < low) | (temperatures > high)
        temperatures = np.append(temperatures[kept], run.temperatures)
        joined = {
            name: np.hstack([curve[:, kept], averages[name]]) for name, curve in joined.items()
        }
    ranks = np.argsort(temperatures)
    return temperatures[ranks], {name: curve[:, ranks] for name, curve in joined.items()}


def find_peak(run: Run) -> Peak:
    """Finds the peak of a run's specific heat by reweighting, and describes the energies there.

    The error of its temperature is a jackknife over the replicas.
    """
    num_spins, (_, replicas, measurements) = len(run.spins), run.energy.shape
    energies = num_spins * run.energy[..., :: -(-replicas * measurements // MOST_ENERGIES)]
    temperature, weights = _reweight(run.temperatures, energies)
    subsets = [np.delete(energies, replica, 1) for replica in range(replicas) if replicas > 1]
    spread = np.var([_reweight(run.temperatures, subset)[0] for subset in subsets] or 0.0)
    # Replicas that never change their phase agree on no more than the step in which it changes.
    step = run.temperatures[1] - run.temperatures[0]
    error = np.sqrt(max((replicas - 1) * spread, step**2 / 12))
    is_inside = bool(run.temperatures[0] < temperature < run.temperatures[-1])
    energy = energies.ravel() / num_spins
    offset = energy - weights @ energy
    if not (variance := weights @ offset**2) > 1e-12 * np.mean(energy**2):  # frozen Ising spins
        return Peak(temperature, float(error), is_inside, 3.0, 0.0, np.zeros((2, 0)))
    # The latent heat is the distance between the mean energies above and below the average.
    upper_share = weights @ (offset > 0)
    latent = weights @ np.maximum(offset, 0) / (upper_share * (1 - upper_share))
    reach = weights @ energy + 3 * np.sqrt(variance) * np.array([-1, 1])
    density, edges = np.histogram(energy, BINS, tuple(reach), weights=weights, density=True)
    return Peak(
        temperature, float(error), is_inside, float(weights @ offset**4 / variance**2),
        float(latent), np.array([(edges[1:] + edges[:-1]) / 2, density]),
    )  # fmt: skip


def _reweight(temperatures: np.ndarray, energies: np.ndarray) -> tuple[float, np.ndarray]:
    """Joins the samples of all temperatures by the method of multiple histograms.

    Args:
        temperatures: ``[num]``, K.
        energies: of the whole block, ``[num, replicas, measurements]``, meV.

    Returns:
        The temperature of the largest specific heat, and the weight there of every sample.
    """
    beta, energies = 1 / (BOLTZMANN * temperatures), energies - energies.mean()
    flat = energies.ravel()

    def misfit(free_energies: np.ndarray) -> tuple[float, np.ndarray]:
        """Minus the logarithm of the likelihood of free energies over kT, and its gradient."""
        exponents = free_energies[:, None] - np.outer(beta, flat)
        value = np.mean(logsumexp(exponents, 0)) - free_energies.mean()
        return float(value), softmax(exponents, 0).mean(1) - 1 / len(free_energies)

    # Thermodynamic integration: d (beta F) / d beta = <E>.
    guess = cumulative_trapezoid(energies.mean((1, 2)), beta, initial=0)
    free_energies = minimize(misfit, guess, jac=True, method="BFGS").x
    log_density = -np.asarray(logsumexp(free_energies[:, None] - np.outer(beta, flat), 0))
    fine = np.linspace(temperatures[0], temperatures[-1], 20 * len(temperatures))
    weights = softmax(log_density - np.outer(1 / (BOLTZMANN * fine), flat), 1)
    best = np.argmax((weights @ flat**2 - (weights @ flat) ** 2) / fine**2)
    return float(fine[best]), weights[best]
