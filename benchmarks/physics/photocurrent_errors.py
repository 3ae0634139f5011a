"""Checks the coverage of `fit_photocurrent`'s error bars on simulated noisy maps.

    OPENBLAS_NUM_THREADS=1 python benchmarks/physics/photocurrent_errors.py [NUMBER [NOISE ...]]

The map is solved exactly at each of its 21 biases, for a sample that is not the material from which
the fit starts. Right errors hold the truth in 68% of the fits, doubled in 95%.
"""

import dataclasses
import sys
import warnings

import jax
import numpy as np
from scipy.signal import lfilter

from gossamer.physics.excitons import (
    absorption,
    find,
    fit_photocurrent,
    photocurrent,
    solve_exciton,
)

START = find("WSe2/hBN")
SAMPLE = dataclasses.replace(START, band_gap=1872.0, dielectric=4.3, p_shift=2.2)
ENERGY = np.arange(1760.0, 1900.0, 0.8)  # meV
BIAS = np.linspace(-1.0, 4.0, 21)  # V
FIELD_PER_VOLT, ZERO_FIELD_BIAS = 1.2, -0.35


def simulate() -> tuple[np.ndarray, dict[str, float]]:
    """A map of height 1 whose gain changes with the bias, and the true parameters."""
    with jax.enable_x64(True):
        spectrum = solve_exciton(SAMPLE, FIELD_PER_VOLT * (BIAS - ZERO_FIELD_BIAS))
        lines = {"broadening": 2.0, "disorder": 1.0}
        current = 0.3 * absorption(spectrum, ENERGY, **lines)
        current += 0.7 * photocurrent(spectrum, ENERGY, lifetime=2.0, **lines)
        free = solve_exciton(SAMPLE, np.zeros(1))
        splitting = float(free["2s"].energy[0] - free["2p"].energy[0])
    current = np.asarray(current) * np.tanh(BIAS - ZERO_FIELD_BIAS)[:, None]
    return current / current.max(), {"field_per_volt": FIELD_PER_VOLT, "splitting": splitting}


def white(current, generator):
    return current + 0.02 * generator.normal(size=current.shape)


def strong(current, generator):
    return current + 0.08 * generator.normal(size=current.shape)


def laboratory(current, generator):
    """A slow lock-in, shot noise, a laser's power and wavelength that vary, and spikes."""
    noise = generator.normal(size=(2, *current.shape))
    lagging = np.asarray(lfilter([0.8], [1, -0.6], noise[0]))
    slow = 0.015 * (lagging + np.abs(current) ** 0.5 * noise[1])
    shifted = [np.interp(ENERGY + 0.1 * generator.normal(), ENERGY, row) for row in current]
    power = 1 + 0.02 * generator.normal(size=len(ENERGY))
    return shifted * power + slow + (generator.random(current.shape) < 0.002)


NOISES = {noise.__name__: noise for noise in (white, strong, laboratory)}


def main(repetitions: str = "100", *names: str) -> None:
    current, truth = simulate()
    print("noise       parameter       truth    mean  scatter   error  in 1 error  in 2")
    for name in names or NOISES:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of spikes, and of noise that is correlated
            maps = (
                NOISES[name](current, np.random.default_rng(seed))
                for seed in range(int(repetitions))
            )
            fits = [fit_photocurrent(START, ENERGY, BIAS, noisy) for noisy in maps]
        for key, true in truth.items():
            values, errors = np.array([(getattr(fit, key), fit.errors[key]) for fit in fits]).T
            within_one, within_two = (
                np.mean(np.abs(values - true) < times * errors) for times in (1, 2)
            )
            print(
                f"{name:12}{key:14}{true:7.4f} {values.mean():7.4f} {values.std(ddof=1):8.4f} "
                f"{np.median(errors):7.4f} {within_one:11.0%} {within_two:5.0%}"
                + f"  ({np.isinf(errors).sum()} without errors)"
                * bool(np.isinf(errors).any()),
                flush=True,
            )


if __name__ == "__main__":
    main(*sys.argv[1:])
