"""The table of public pure functions, which `table_test.py` maps over devices.

A row is a function of a seed. It returns a function of two arguments, roughly the weights and the
data, and one device's values for both. Each seed stands for another device.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax

from ..arrays import draw


class Row(NamedTuple):
    build: Callable
    names: tuple[str, ...]  # the public names that it calls
    of_paper: bool  # whether the second tier runs it
    gradients: bool
    needs_float64: bool
    tolerances: dict


ROWS = {}


def row(*names, of_paper=False, gradients=True, needs_float64=False, **tolerances):
    """Enters a function into the table."""

    def enter(build):
        assert build.__name__ not in ROWS
        ROWS[build.__name__] = Row(build, names, of_paper, gradients, needs_float64, tolerances)
        return build

    return enter


def draw_weights(model, *inputs, seed):
    """Random variables of a Flax module, without compiling its `init`."""
    shapes, structure = jax.tree.flatten(jax.eval_shape(model.init, jax.random.key(0), *inputs))
    leaves = [0.4 * draw(*x.shape, seed=(seed, index)) for index, x in enumerate(shapes)]
    return structure.unflatten(leaves)
