"""What a check is: a program that runs on any devices, and how far its results may move."""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np

Devices = Sequence[Any]
Timed = Callable[[], Any]


@dataclasses.dataclass(frozen=True)
class Trial:
    """A program that has run on some devices."""

    results: Mapping[str, jax.Array]
    step: Timed  # what the program repeats, with its arguments in place
    plain_step: Timed | None = None  # the same without gossamer, where that exists


@dataclasses.dataclass(frozen=True)
class Check:
    """A program to compare with the CPU."""

    run: Callable[[Devices], Trial]  # is called with the first of the devices as JAX's default
    tolerance: float  # of the relative distance of each result
    counterpart: str = "the CPU"  # names `plain_step`; without one, the CPU's `step` is timed


def draw_normal(*shape: int, seed: int = 0) -> np.ndarray:
    """Draws on the host, so that every device gets the same numbers."""
    return np.random.default_rng(seed).standard_normal(shape, np.float32)
