"""Files of deployed networks: packed weights, other parameters and clips of activations.

A safetensors file with a checksum. For each quantized weight it records the shape and dtype of the
original parameter and the input quantizer; other parameters keep their dtype.
"""

import dataclasses
import json
import os
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ... import processes
from ...jax_tools.trees import join, named_leaves
from .._tracing.reader import is_stored
from .._tracing.stored import Stored, attach_clips, input_clips
from .._tracing.traced import Clips, as_stored, is_weight
from ..tensor import pack
from . import packing, weight_file

FORMAT, FORMATS = weight_file.FORMAT, weight_file.FORMATS
CLIPS = "[clips]"  # the key of the clips in files of the first format
_FIRST = "gossamer-quantized-network-1"


def save(path: str | os.PathLike[str], params: Any, clips: Clips) -> None:
    """Writes the result of `deploy` and its clips, atomically.

    If they are sharded across processes, all must call it, and each writes the full file.

    Args:
        path: the file.
        params: packed weights, and other parameters.
        clips: as `apply` takes them. Clips of weights in groups are omitted: their codes do
            not need them, and they would add a bit per weight.

    Example:
        >>> from gossamer.core.quantization import save
        >>> params, x = {"kernel": jnp.ones((64, 32))}, jnp.ones((2, 64))
        >>> network = gossamer.quantize(lambda params, x: x @ params["kernel"])
        >>> clips = network.init(params, x)
        >>> save("network.safetensors", network.deploy(params, clips, x), clips)
    """
    write(path, params, clips, {})


def write(path: str | os.PathLike[str], params: Any, clips: Clips, notes: dict[str, Any]) -> None:
    """Writes parameters, clipping thresholds and the JSON metadata `notes` to one file.

    Thresholds come from `clips`, and from the weights that carry their own.
    """
    params = jax.tree.map(as_stored, params, is_leaf=is_weight)
    params, clips = processes.gather_missing((params, clips))
    leaves = dict(named_leaves(params, is_stored))
    stored = {name: leaf for name, leaf in leaves.items() if is_stored(leaf)}
    # Weights with a scale for each group: their own clips would add a bit per weight.
    grouped = {
        name
        for name, leaf in stored.items()
        if leaf.codes.scale.shape[-2:-1] > (1,) and leaf.site != name
    }
    kept = {name: site_clips for name, site_clips in clips.items() if name not in grouped}
    for name, leaf in stored.items():
        if own := input_clips(leaf):
            # Weights that began with one site have each learned clips of their own.
            site = f"{name}/input" if leaf.site in kept else leaf.site
            kept[site], leaves[name] = own, dataclasses.replace(leaf, site=site)
    # The outline lets `read` rebuild plain containers without a template.
    notes = notes | {"tree": _outline(params)}
    weight_file.write(path, weight_file.Contents(leaves, kept, notes))


def read_leaves(path: str | os.PathLike[str]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the parameters of a file by name, whose weights carry their clips, and its notes."""
    leaves, clips, notes = _read_any(path)
    for name, leaf in leaves.items():
        if is_stored(leaf) and leaf.activation is not None:
            leaves[name] = attach_clips(leaf, clips.get(leaf.site, {}))
        # The file has thresholds, but names no site for this weight, as with a user's own quantizer
        # or the first format.
        elif is_stored(leaf) and not leaf.site and clips:
            raise ValueError(
                f"{os.fspath(path)}: the file does not record how the input activations of {name} "
                "are quantized. Load the file with "
                "`packed, clips = gossamer.core.quantization.load(path, like=params)`. Then wrap "
                "your model function in `gossamer.quantize`, with the policy used in training, and "
                "call the result's `apply(packed, clips, x)`."
            )
    return leaves, notes


def read(path: str | os.PathLike[str], like: Any) -> tuple[Any, dict[str, Any]]:
    """Returns the parameters of a file as a tree, and its notes.

    `like` is as for `load`; it may be None if the parameters are plain containers.
    """
    leaves, notes = read_leaves(path)
    if like is not None:
        return place_leaves(leaves, like, path), notes
    if notes.get("tree") is None:
        raise ValueError(
            f"{os.fspath(path)}: the saved parameters use pytree containers other than dicts, "
            "lists and tuples. Pass the parameters, or their shapes from `jax.eval_shape`, as "
            "`like`."
        )
    return _rebuild(notes["tree"], leaves), notes


def load(path: str | os.PathLike[str], like: Any) -> tuple[Any, Clips]:
    """Loads what `save` wrote: packed weights in the tree of `like`, and clips, for `apply`.

    Args:
        path: the file.
        like: the parameters that `deploy` was given, or their shapes.

    Raises:
        ValueError: if the file is of another format or network, or damaged.

    Example:
        >>> from gossamer.core.quantization import load, save
        >>> params, x = {"kernel": jnp.ones((64, 32))}, jnp.ones((2, 64))
        >>> network = gossamer.quantize(lambda params, x: x @ params["kernel"])
        >>> clips = network.init(params, x)
        >>> save("network.safetensors", network.deploy(params, clips, x), clips)
        >>> packed, clips = load("network.safetensors", like=params)
        >>> network.apply(packed, clips, x).shape
        (2, 32)
    """
    leaves, clips, _ = _read_any(path)
    return place_leaves(leaves, like, path), clips


def _read_any(path: str | os.PathLike[str]) -> weight_file.Contents:
    """Reads a file in the current format or in the first one."""
    remedy = "check the path, or create the file with `save`"
    if packing.read_format(path) != _FIRST:
        return weight_file.read(path, remedy)
    leaves, clips = packing.read(path, (_FIRST,), weight_file.KIND, remedy, _build_first)
    return weight_file.Contents(leaves, clips, {})


def _build_first(header: dict[str, str], tree: dict[str, Any]) -> tuple[dict[str, Any], Clips]:
    """Returns the leaves and clips of a file in the first format, which numbers its sites."""
    numbered_clips = tree.pop(CLIPS, {})
    clips = {
        site: numbered_clips.get(str(n), {}) for n, site in enumerate(json.loads(header["sites"]))
    }
    leaves = dict(named_leaves(tree, is_leaf=lambda leaf: not isinstance(leaf, dict)))
    for name, kept in json.loads(header["stored"]).items():
        shape, dtype = tuple(kept["shape"]), jnp.dtype(kept["dtype"])
        leaves[name] = Stored(pack(leaves[name]), shape, dtype, edition=weight_file.UNNAMED_EDITION)
    return leaves, clips


def place_leaves(leaves: dict[str, Any], like: Any, path: str | os.PathLike[str]) -> Any:
    """Arranges a file's leaves in the pytree structure of `like`; raises if the shapes differ."""
    wanted = named_leaves(like, is_weight)
    # Files of linen leave out the boxes that `like` may have around its arrays.
    boxed = {name.removesuffix("/value"): name for name, _ in wanted if name not in leaves}
    leaves = {boxed.get(name, name): leaf for name, leaf in leaves.items()}
    stored_shapes = {name: leaf.shape for name, leaf in leaves.items()}
    wanted_shapes = {name: tuple(getattr(leaf, "shape", ())) for name, leaf in wanted}
    if stored_shapes != wanted_shapes:
        differing = sorted({name for name, _ in stored_shapes.items() ^ wanted_shapes.items()})
        raise ValueError(
            f"{os.fspath(path)}: the file and `like` differ in the names or shapes of "
            f"{', '.join(differing)[:200]}. Pass the module or parameters that the file was saved "
            "from, with the same layer sizes."
        )

    def place(key: Any, leaf: Any) -> Any:
        stored = leaves[join(key)]
        if is_stored(stored) or is_weight(leaf):
            return stored
        return jnp.asarray(stored, jnp.result_type(leaf))

    return jax.tree.map_with_path(place, like, is_leaf=is_weight)


def _outline(params: Any) -> Any:
    """Returns the structure of a tree of plain containers, as JSON with leaf names; else None."""
    names = iter(name for name, _ in named_leaves(params, is_stored))

    def outline(node: Any) -> Any:
        if node is None:
            return ["none", []]
        if is_stored(node) or isinstance(node, jax.Array | np.ndarray):
            return ["leaf", next(names)]
        if type(node) in (list, tuple):
            return [type(node).__name__, [*map(outline, node)]]
        if type(node) is dict and all(type(key) in (str, int) for key in node):
            # Pairs, since JSON would turn the keys into strings; sorted, as JAX flattens a dict.
            return ["dict", [[key, outline(node[key])] for key in sorted(node)]]
        raise TypeError(type(node))

    try:
        return outline(params)
    except TypeError:
        return None


def _rebuild(outline: Any, leaves: Mapping[str, Any]) -> Any:
    """Returns the tree that `_outline` described, with the leaves of those names."""
    kind, content = outline
    if kind == "dict":
        return {key: _rebuild(branch, leaves) for key, branch in content}
    if kind in ("list", "tuple"):
        return (list if kind == "list" else tuple)(_rebuild(branch, leaves) for branch in content)
    return leaves[content] if kind == "leaf" else None
