"""Opens training checkpoints of release 0.5.0, in which a weight was a node with its clips."""

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ...guards import user_warnings
from ...jax_tools.trees import named_leaves
from .._tracing.arguments import is_array
from .equinox_modules import CLIPS

_EQUINOX_CLIP = re.compile(rf"(.*?){CLIPS}/(.+)/(weight|input)_(\w+)")
_LINEN_CLIP = re.compile(r"(.*/|)([^/]+?)_(weight|input)_(\w+)")


def upgrade_checkpoint[Tree](stored: Any, like: Tree) -> Tree:
    """Converts a quantized Linen or Equinox model's checkpoint from release 0.5.0.

    That release stored ``kernel`` as ``kernel/weight``, also in the optimizer state. It also
    quantized other weights in some models, so create the model with
    ``quantize(..., release="0.5.0")``; a warning reminds you. Checkpoints of NNX modules and
    functions need only that argument.

    Args:
        stored: the checkpoint as orbax or flax restore it without a target; or the path of a file
            of ``equinox.tree_serialise_leaves``.
        like: today's parameters, module or whole training state, as the program creates it.

    Returns:
        `like` with the stored values, and its own shardings.

    Example:
        >>> kernel = {"weight": np.ones((2, 2)), "weight_clips": {}, "input_clips": {}}
        >>> like = {"kernel": jnp.zeros((2, 2))}
        >>> import warnings
        >>> with warnings.catch_warnings(action="ignore"):  # the reminder to pass `release`
        ...     upgraded = gossamer.core.quantization.upgrade_checkpoint({"kernel": kernel}, like)
        >>> float(upgraded["kernel"].sum())
        4.0
    """
    leaves = named_leaves(like)
    wanted = {name: x for name, x in leaves if _is_numeric(x)}
    if isinstance(stored, str | os.PathLike):
        found = _read_leaves(Path(stored), [*wanted])
    else:
        found = {name: x for name, x in named_leaves(stored) if _is_numeric(x)}
    values = {}
    for name, leaf in wanted.items():
        earlier = next((x for x in _list_earlier_names(name) if x in found), None)
        if earlier is None or np.shape(found[earlier]) != np.shape(leaf):
            raise ValueError(
                f"the checkpoint `stored` has no array {name} of shape {np.shape(leaf)}, which "
                "`like` expects. `like` must match the model that was saved."
            )
        values[name] = _convert(found.pop(earlier), leaf)
    if found:
        raise ValueError(
            f"the checkpoint `stored` contains {', '.join([*found][:5])}, which `like` lacks. "
            "`like` must match the model that was saved."
        )
    user_warnings.warn(
        'This checkpoint needs `quantize(..., release="0.5.0")` whenever you train or restore it, '
        "because that release quantized other weights."
    )
    return jax.tree.structure(like).unflatten(values.get(name, x) for name, x in leaves)


def _list_earlier_names(name: str) -> list[str]:
    names = [name, f"{name}/weight"]
    if clip := _EQUINOX_CLIP.fullmatch(name) or _LINEN_CLIP.fullmatch(name):
        layer, weight, role, key = clip.groups()
        names += [f"{layer}{weight}{box}/{role}_clips/{key}" for box in ("", "/value")]
    return names


def _read_leaves(path: Path, names: Sequence[str]) -> dict[str, Any]:
    """Reads a file of equinox: one NumPy array after the other, each weight before its clips."""
    places = {name: place for place, name in enumerate(names)}

    def find_place(name: str) -> tuple[int, int, str]:
        if clip := _EQUINOX_CLIP.fullmatch(name):
            layer, weight, role, key = clip.groups()
            return places[layer + weight], 1 if role == "weight" else 2, key
        return places[name], 0, ""

    arrays = []
    with (path if path.suffix else path.with_suffix(".eqx")).open("rb") as file:
        while file.peek(1):
            array = np.load(file)
            # NumPy's format has no name for bfloat16.
            arrays.append(array.view(jax.dtypes.bfloat16) if array.dtype == "V2" else array)
    if len(arrays) != len(names):
        raise ValueError(
            f"{path}: the checkpoint has {len(arrays)} arrays, but `like` has {len(names)}. `like` "
            "must match the model that was saved."
        )
    return dict(zip(sorted(names, key=find_place), arrays, strict=True))


def _convert(value: Any, like: Any) -> Any:
    if not is_array(like):
        return type(like)(value)
    if isinstance(like, np.ndarray | np.generic):
        return np.asarray(value, like.dtype)
    value = value if getattr(value, "dtype", None) == like.dtype else np.asarray(value, like.dtype)
    return jax.device_put(value, like.sharding if getattr(like, "committed", True) else None)


def _is_numeric(leaf: Any) -> bool:
    return is_array(leaf) or isinstance(leaf, int | float | complex)
