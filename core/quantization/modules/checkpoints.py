"""Opens training checkpoints of release 0.5.0, in which a weight was a node with its clips."""

import os
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, TypeVar

import jax
import numpy as np

from ...trees import join, named_leaves
from .._tracing import candidates
from .._tracing.arguments import is_array
from .._tracing.plan import Plan
from . import agreement, equinox_modules
from .equinox_modules import CLIPS
from .linen_variables import as_earlier_weight, is_earlier_weight

Tree = TypeVar("Tree")

_EQUINOX_CLIP = re.compile(rf"(.*?){CLIPS}/(.+)/(weight|input)_(\w+)")
_LINEN_CLIP = re.compile(r"(.*/|)([^/]+?)_(weight|input)_(\w+)")


def upgrade_checkpoint(stored: Any, like: Tree) -> Tree:
    """Converts a checkpoint that release 0.5.0 wrote of a quantized model of linen or equinox.

    That release kept ``kernel`` as ``kernel/weight``, in the optimizer's state too, and rounded
    other weights in some models. The result gives the outputs that the checkpoint gave. For nnx and
    for functions, restore as usual and give `quantize` the argument ``release="0.5.0"``.

    Args:
        stored: the checkpoint as orbax or flax restore it without a target; or the path of a file
            of ``equinox.tree_serialise_leaves``.
        like: today's parameters, module or whole training state, as the program creates it.

    Returns:
        `like` with the stored values, and its own shardings. Unless the model's `init` has shown
        that its rounding is the same today, the result also selects the rules of 0.5.0: weights of
        linen stay at ``kernel/weight``, and modules of equinox get ``release="0.5.0"``.

    Example:
        >>> kernel = {"weight": np.ones((2, 2)), "weight_clips": {}, "input_clips": {}}
        >>> like = {"kernel": jnp.zeros((2, 2))}
        >>> upgraded = gossamer.core.quantization.upgrade_checkpoint({"kernel": kernel}, like)
        >>> float(upgraded["kernel"].sum())
        4.0
    """
    leaves = named_leaves(like)
    wanted = {name: x for name, x in leaves if _is_numeric(x)}
    is_file = isinstance(stored, str | os.PathLike)
    if is_file:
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
    upgraded = jax.tree.structure(like).unflatten(values.get(name, x) for name, x in leaves)

    rounded = {name for name, x in named_leaves(stored, is_earlier_weight) if is_earlier_weight(x)}
    if equinox_modules.has_modules(like):
        return equinox_modules.map_plans(_choose_plan, upgraded) if is_file or rounded else upgraded
    shapes = {name: np.shape(x) for name, x in wanted.items()}
    if agreement.is_known_for_linen(shapes, rounded & shapes.keys()):
        return upgraded
    # The editions choose among large arrays alone, so a tree of small ones needs no known model.
    has_choice = any(is_array(x) and candidates.is_large(x) for x in wanted.values())
    return _keep_earlier_weights(upgraded, rounded) if has_choice else upgraded


def _choose_plan(plan: Plan) -> Plan:
    # Modules of `trainable` have no policy; its own argument selects their rules.
    return plan if plan.agrees_with_0_5 or not plan.policy.weights else plan.of_0_5


def _keep_earlier_weights(tree: Tree, names: Collection[str]) -> Tree:
    """Gives some weights of linen the form of release 0.5.0, by which `apply` knows their rules."""

    def is_masked(node: Any) -> bool:  # as an optimizer's state has for weights that it leaves out
        return node is None or (isinstance(node, tuple) and not node)

    return jax.tree.map_with_path(
        lambda path, x: as_earlier_weight(x) if join(path) in names else x, tree, is_leaf=is_masked
    )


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
