"""Converts the states of `diloco` and `muloco` that releases up to 0.10.0 stored.

Two things have changed since:

- `muloco` had an outer loop of its own, whose state held a velocity v and an error-feedback
  residual e for each replica. Both go into the outer momentum u of `replicas.lean_steps`.
- Some output layers and embedding tables had Muon's momentum, and now need Adam's two moments.

No parameter changes, so a restored model gives its stored outputs. `from_checkpoint`,
`Checkpointer` and `fit` all convert here. Arrays go by name: the tuple of their pytree keys.
"""

from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import numpy as np

Name = tuple[str, ...]

# A checkpoint has no hyperparameters, so these are the defaults. With other values, the converted
# arrays are off by a factor, which fades as any momentum does.
_OUTER_MOMENTUM = 0.8
_MUON_MOMENTUM = 0.9
_B2 = 0.999
# The keys of the two parts of `muon.scale_by_muon_or_adam`.
_ADAM, _MUON = (("inner_states", part, "inner_state", "0") for part in ("adam", "muon"))


class Conversion(NamedTuple):
    """How to compute an array of today's state, on the host."""

    sources: tuple[Name, ...]  # stored arrays; the result has the shape of the first
    compute: Callable[..., np.ndarray]  # accepts these arrays


def find_conversions(
    stored: Collection[Name], wanted: Collection[Name]
) -> tuple[dict[Name, Conversion], set[Name]]:
    """Finds the wanted arrays that are not stored, but follow from an older state.

    Returns:
        The conversion of each such array, and the stored arrays that these replace.
    """
    conversions, replaced_fields = {}, set()
    for name in wanted:
        if name in stored:
            continue
        for position, key in enumerate(name):
            state, weight = name[:position], name[position + 1 :]
            if key == "inertia":
                sources = (*state, "velocity", *weight), (*state, "residual", *weight)
                conversion = Conversion((*sources, (*state, "step")), _outer_momentum)
                # Under `across_nodes`, the parameters themselves now serve as the anchor.
                replaced = [(*state, field) for field in ("velocity", "residual", "anchor")]
            elif key in ("mu", "nu") and state[-len(_ADAM) :] == _ADAM:
                momentum = *state[: -len(_ADAM)], *_MUON, "mu", *weight
                compute = _first_moment if key == "mu" else _second_moment
                conversion = Conversion((momentum, (*state, "count")), compute)
                replaced = [momentum]
            else:
                continue
            if all(source in stored for source in conversion.sources):
                conversions[name] = conversion
                replaced_fields.update(replaced)

    def is_replaced(name: Name) -> bool:
        return any(name[:length] in replaced_fields for length in range(len(name) + 1))

    return conversions, {name for name in stored if name not in wanted and is_replaced(name)}


def convert_arrays(arrays: dict[str, Any], wanted: Collection[str]) -> dict[str, Any]:
    """Returns stored arrays in today's structure; here a name is its keys joined by dots."""
    stored = {tuple(name.split(".")): array for name, array in arrays.items()}
    conversions, obsolete = find_conversions(stored, {tuple(name.split(".")) for name in wanted})
    kept = {name: array for name, array in stored.items() if name not in obsolete}
    new = {name: x.compute(*map(stored.get, x.sources)) for name, x in conversions.items()}
    return {".".join(name): array for name, array in (kept | new).items()}


def _outer_momentum(velocity: Any, residual: Any, step: Any) -> np.ndarray:
    """Returns u = -m v - mean(e) / m, for the outer momentum m.

    The older loop measured changes as z - x, hence the signs. A change d that is sent moves the
    global parameters by d / (1 - m) in all, and u moves them by u m / (1 - m). So the unsent mean
    of the residuals is still applied in full.
    """
    # Under `pmap`, every array has replica axes. Under `across_nodes`, only the residual has one.
    num_replica_axes = np.ndim(step) + np.ndim(residual) - np.ndim(velocity)
    unsent = np.asarray(residual).mean(axis=tuple(range(num_replica_axes)))
    return np.asarray(-_OUTER_MOMENTUM * np.asarray(velocity) - unsent / _OUTER_MOMENTUM)


def _first_moment(momentum: Any, count: Any) -> np.ndarray:
    """Returns Muon's momentum, which is a moving average of the gradients too."""
    del count
    return np.asarray(momentum)


def _second_moment(momentum: Any, count: Any) -> np.ndarray:
    """Estimates Adam's second moment from Muon's momentum, erring toward short steps.

    Zeros would make the first steps up to 1 / sqrt(1 - b2) times too long, because Adam's step
    count, and so its bias correction, is shared with the other arrays.
    """
    squares = np.square(np.asarray(momentum, np.float32))
    # An element of the momentum may be near zero by chance, so it gets half of the array's mean.
    squares = (squares + squares.mean()) / 2
    # A moving average shrinks the square of pure noise by this factor, and that of a trend by less.
    shrinkage = (1 - _MUON_MOMENTUM) / (1 + _MUON_MOMENTUM)
    return squares / shrinkage * (1 - _B2 ** int(np.max(count)))
