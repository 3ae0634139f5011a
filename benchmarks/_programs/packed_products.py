"""The time of a product of few rows: with 4 bits in a kernel, with 4 bits in XLA, in bfloat16.

One program multiplies by several matrices in turn, as a network does. On an accelerator they
exceed its cache together, and the program's launch counts little.
"""

import functools
import os
import statistics
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp

from ...core import quantization
from .._harness import turns
from .quantization import round_all

ROWS = (1, 8, 32)
SIZE, LAYERS = 4096, 16  # 143 MB in 4 bits; an H100's cache has 50
CPU_SIZE = 256  # which only shows that the table works


def print_table(device: Any, number: int) -> None:
    """Prints the median microseconds of a product on a device, from `number` turns."""
    size = CPU_SIZE if device.platform == "cpu" else SIZE
    title = f"{size} x {size}, microseconds"
    print(f"\n{title:28}{'4 bits':>10}{'without Pallas':>16}{'bfloat16':>10}")
    with jax.default_device(device):
        weight = jax.random.normal(jax.random.key(0), (size, size)) / size**0.5
        stored = round_all(_apply, {"0": weight}, weight[:1])["0"]
        codes, halves = _copies(stored), _copies(weight.astype(jnp.bfloat16))
        for rows in ROWS:
            kernel, plain, half = measure(codes, halves, weight[:rows], number)
            print(f"{f'rows: {rows}':28}{1e6 * kernel:10.1f}{1e6 * plain:16.1f}{1e6 * half:10.1f}")


def measure(codes: Any, halves: Any, x: jax.Array, number: int) -> list[float]:
    """The seconds of one product with codes, with codes but without Pallas, and in bfloat16."""

    def bind(function: Any, *arguments: Any) -> Any:
        return functools.partial(jax.jit(function).lower(*arguments).compile(), *arguments)

    runs = {"kernel": bind(quantization.deployed(_apply), codes, x)}
    with mock.patch.dict(os.environ, GOSSAMER_PALLAS="0"):
        runs["plain"] = bind(quantization.deployed(_apply), codes, x)
    runs["half"] = bind(_apply, halves, x.astype(jnp.bfloat16))
    return [statistics.median(times) / LAYERS for times in turns.alternate(runs, number).values()]


def _apply(params: dict[str, Any], x: jax.Array) -> jax.Array:
    for weight in params.values():
        x = x @ weight
    return x


def _copies(weight: Any) -> dict[str, Any]:
    return {str(layer): jax.tree.map(jnp.copy, weight) for layer in range(LAYERS)}
