"""Compiled programs that later calls with an equal model find again.

On small lattices a sampler takes longer to compile than to run.
"""

from collections.abc import Callable, Hashable
from typing import Any

import jax
import numpy as np

from ..model.model import SpinModel

_MOST = 8
_kept: dict[Hashable, Callable[..., Any]] = {}  # the last one used is the last one here


def keep(program: Callable[..., Any], model: SpinModel, *settings: Hashable) -> Callable[..., Any]:
    """Returns the cached program of an equal model and settings; caches `program` if none is.

    The program must depend on nothing else.  The last eight are kept.
    """
    leaves, structure = jax.tree.flatten(model)
    key = structure, settings, tuple((np.shape(leaf), *np.ravel(leaf).tolist()) for leaf in leaves)
    _kept[key] = _kept.pop(key, program)
    if len(_kept) > _MOST:
        del _kept[next(iter(_kept))]
    return _kept[key]
