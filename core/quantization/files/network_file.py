"""Files of deployed networks: packed weights, other parameters and clips of activations.

A safetensors file with a checksum. For each quantized weight it records the shape and dtype of the
original parameter and the input quantizer; other parameters keep their dtype.

A `Stored` weight's `activation` is the quantizer of its input, and its `site` is the key of that
quantizer's thresholds in `clips`. `as_stored` converts any quantized weight to a `Stored`. "Notes"
are JSON metadata. The "first format" is the oldest file format, which is only read.
"""

import dataclasses
import json
import os
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ...jax_tools import global_arrays
from ...jax_tools.trees import join, named_leaves
from .._tracing.stored import Stored, attach_clips, input_clips, is_stored
from .._tracing.traced import Clips, as_stored, is_weight
from ..tensor import pack
from . import packed_file, weight_file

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

    `params` may hold trainable weights, which are packed first. See `_collect_clips` for the
    thresholds that are saved.
    """
    params = jax.tree.map(as_stored, params, is_leaf=is_weight)
    params, clips = global_arrays.gather_missing((params, clips))
    leaves, saved_clips = _collect_clips(dict(named_leaves(params, is_stored)), clips)
    # The tree structure lets `read` rebuild plain containers without a template.
    notes = notes | {"tree": _encode_structure(params)}
    weight_file.write(path, weight_file.Contents(leaves, saved_clips, notes))


def _collect_clips(leaves: dict[str, Any], clips: Clips) -> tuple[dict[str, Any], Clips]:
    """Gathers the thresholds to save, from `clips` and from the packed weights that carry theirs.

    Args:
        leaves: arrays and packed weights, by path.
        clips: the thresholds of weights, by path, and of input activations, by site.

    Returns:
        The leaves, with each weight's `site` set to the key of its input thresholds, and the
        thresholds by key.
    """
    weights = {name: leaf for name, leaf in leaves.items() if is_stored(leaf)}
    saved_clips = dict(clips)
    for name, weight in weights.items():
        # Scales are [..., groups, out]. A packed weight does not need its own thresholds, and one
        # for each group would add a bit per element. The entry stays if the input uses that key.
        scale_shape = weight.codes.scale.shape
        has_groups = len(scale_shape) > 1 and scale_shape[-2] > 1
        if has_groups and weight.site != name:
            saved_clips.pop(name, None)

    leaves = dict(leaves)
    for name, weight in weights.items():
        if carried_clips := input_clips(weight):
            # Weights that share a site have each learned their own thresholds, so if the site's
            # key is taken, this weight gets a new one.
            site = f"{name}/input" if weight.site in saved_clips else weight.site
            saved_clips[site] = carried_clips
            leaves[name] = dataclasses.replace(weight, site=site)
    return leaves, saved_clips


def read_leaves(path: str | os.PathLike[str]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the parameters of a file by name, whose weights carry their clips, and its notes."""
    leaves, clips, notes = _read_any_format(path)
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
    return _decode_structure(notes["tree"], leaves), notes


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
    leaves, clips, _ = _read_any_format(path)
    return place_leaves(leaves, like, path), clips


def _read_any_format(path: str | os.PathLike[str]) -> weight_file.Contents:
    """Reads a file in the current format or in the first one."""
    remedy = "check the path, or create the file with `save`"
    if packed_file.read_format(path) != _FIRST:
        return weight_file.read(path, remedy)
    from . import packing  # late: only the first format has its layout

    leaves, clips = packing.read(path, (_FIRST,), weight_file.KIND, remedy, _parse_first_format)
    return weight_file.Contents(leaves, clips, {})


def _parse_first_format(
    header: dict[str, str], tree: dict[str, Any]
) -> tuple[dict[str, Any], Clips]:
    """Returns the leaves, by path, and the clips, by site, of a file in the first format.

    `tree` holds the file's arrays as nested dictionaries. Its entry `CLIPS` keys the thresholds by
    "0", "1" and so on, which are positions in the header's list "sites". The header's "stored" has
    the original shape and dtype of each quantized weight.
    """
    numbered_clips = tree.pop(CLIPS, {})
    clips = {
        site: numbered_clips.get(str(n), {}) for n, site in enumerate(json.loads(header["sites"]))
    }
    leaves = dict(named_leaves(tree, is_leaf=lambda leaf: not isinstance(leaf, dict)))
    for name, metadata in json.loads(header["stored"]).items():
        shape, dtype = tuple(metadata["shape"]), jnp.dtype(metadata["dtype"])
        leaves[name] = Stored(pack(leaves[name]), shape, dtype, edition=weight_file.UNNAMED_EDITION)
    return leaves, clips


def place_leaves(leaves: dict[str, Any], like: Any, path: str | os.PathLike[str]) -> Any:
    """Arranges a file's leaves in the pytree structure of `like`; raises if the shapes differ.

    `leaves` are keyed by their paths in the tree, and `path` is the file's, for the error message.
    Float arrays are cast to the dtypes in `like`.
    """
    template_leaves = named_leaves(like, is_weight)
    # Flax may wrap an array with metadata, so "dense/kernel" in the file can be
    # "dense/kernel/value" in `like`. Rename the file's leaves to match.
    template_names = {
        name.removesuffix("/value"): name for name, _ in template_leaves if name not in leaves
    }
    leaves = {template_names.get(name, name): leaf for name, leaf in leaves.items()}
    stored_shapes = {name: leaf.shape for name, leaf in leaves.items()}
    template_shapes = {name: tuple(getattr(leaf, "shape", ())) for name, leaf in template_leaves}
    if stored_shapes != template_shapes:
        differing = sorted({name for name, _ in stored_shapes.items() ^ template_shapes.items()})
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


def _encode_structure(params: Any) -> Any:
    """Describes a tree of dicts, lists and tuples as JSON; returns None for other containers.

    ``{"w": [array]}`` becomes ``["dict", [["w", ["list", [["leaf", "w/0"]]]]]]``.
    """
    # `encode` visits the leaves in the order in which JAX flattens them.
    names = iter(name for name, _ in named_leaves(params, is_stored))

    def encode(node: Any) -> Any:
        """Returns [kind, content] for a node; raises TypeError for any other container."""
        if node is None:
            return ["none", []]
        if is_stored(node) or isinstance(node, jax.Array | np.ndarray):
            return ["leaf", next(names)]
        if type(node) in (list, tuple):
            return [type(node).__name__, [*map(encode, node)]]
        if type(node) is dict and all(type(key) in (str, int) for key in node):
            # Pairs, since JSON would turn the keys into strings; sorted, as JAX flattens a dict.
            return ["dict", [[key, encode(node[key])] for key in sorted(node)]]
        raise TypeError(type(node))

    try:
        return encode(params)
    except TypeError:
        return None


def _decode_structure(outline: Any, leaves: Mapping[str, Any]) -> Any:
    """Returns the tree that `_encode_structure` described, with the leaves of those names."""
    kind, content = outline
    if kind == "dict":
        return {key: _decode_structure(branch, leaves) for key, branch in content}
    if kind == "list":
        return [_decode_structure(branch, leaves) for branch in content]
    if kind == "tuple":
        return tuple(_decode_structure(branch, leaves) for branch in content)
    return leaves[content] if kind == "leaf" else None
