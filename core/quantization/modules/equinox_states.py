"""Recognizes an `equinox.nn.State`, without importing equinox."""

import sys
from typing import Any

import jax

from . import seen_calls


def is_state(value: Any) -> bool:
    """Tells whether a value is an `equinox.nn.State`."""
    return "equinox" in sys.modules and isinstance(value, sys.modules["equinox"].nn.State)


def without_states(tree: Any) -> Any:
    """Replaces each `equinox.nn.State` in a pytree by `seen_calls.STATE`."""
    return jax.tree.map(lambda x: seen_calls.STATE if is_state(x) else x, tree, is_leaf=is_state)
