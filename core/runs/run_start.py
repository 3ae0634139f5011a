"""A fingerprint of a run's initial state, which distinguishes it from other runs.

`training.fit` on a finished run's folder returns the stored result, which is right only for the
same call. Values are compared with a tolerance: package versions may differ in the last bits.

A fingerprint (`Start`) maps the name of an argument to two numbers for each of its arrays.
"""

from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ..jax_tools import global_arrays

Start = dict[str, list[float]]


def describe(**arguments: Any) -> Start:
    """The mean and the middle element of each array of some arguments of `training.fit`."""
    return {name: _sample(tree) for name, tree in arguments.items()}


def check(folder: Path, kept: Start, given: Start, result: Start) -> None:
    """Raises if the arguments differ from those with which a folder's finished run began.

    Args:
        folder: the run folder.
        kept: the stored fingerprint; arguments that it lacks are not compared.
        given: the fingerprint of this call.
        result: the fingerprint of the run's result, which is also accepted as the initial state.
    """
    for name in kept.keys() & given.keys():
        known = (fingerprint[name] for fingerprint in (kept, result) if name in fingerprint)
        if not any(_agree(numbers, given[name]) for numbers in known):
            raise ValueError(
                f"`{name}` must be as in the run in {folder}, which is finished and would be "
                "returned as it is; choose another `run_folder`."
            )


def _agree(stored: list[float], current: list[float]) -> bool:
    if len(stored) != len(current):
        return False
    return np.allclose(stored, current, rtol=1e-3, atol=1e-6, equal_nan=True)


def _sample(tree: Any) -> list[float]:
    """A fingerprint of a tree: the mean and the middle element of each real array, in a list."""
    numbers = []
    for leaf in jax.tree.leaves(tree):
        if jnp.issubdtype(jnp.result_type(leaf), jax.dtypes.prng_key):
            leaf = jax.random.key_data(leaf)
        values = np.asarray(global_arrays.local(leaf))
        # Objects, bytes, strings and complex numbers have no mean as a float.
        if values.size and values.dtype.kind not in "OSUc":
            values = values.astype(np.float64)
            numbers += [float(values.mean()), float(values.flat[values.size // 2])]
    return numbers
