"""Files of networks that `quantize` deployed: packed weights and clips of activations.

A safetensors file with a checksum. For each quantized weight it records the shape and dtype of the
original parameter and the input quantizer; other parameters keep their dtype.
"""

import json
import os
from typing import Any

import jax
import jax.numpy as jnp

from ...trees import join, named_leaves
from .._tracing.reader import is_stored
from .._tracing.weights import of_codes
from ..any_network import Clips, Stored
from ..policy import is_quantized
from ..tensor import pack
from . import packing, weight_file

FORMAT = weight_file.FORMAT
CLIPS = "[clips]"  # the key of the clips in files of the first format
_FIRST = "gossamer-quantized-network-1"


def save(path: str | os.PathLike[str], params: Any, clips: Clips) -> None:
    """Atomically writes the result of `deploy` and its clips.

    Args:
        path: the file.
        params: packed weights, and other parameters.
        clips: as `apply` takes them. Clips of weights in groups are omitted: their codes do
            not need them, and they would add a bit per weight.

    Example:
        >>> save("network.safetensors", network.deploy(params, clips, batch), clips)
        >>> packed, clips = load("network.safetensors", params)
    """
    leaves = {
        name: of_codes(leaf) if is_quantized(leaf) else leaf
        for name, leaf in named_leaves(params, lambda leaf: is_stored(leaf) or is_quantized(leaf))
    }
    grouped = {
        name
        for name, leaf in leaves.items()
        if is_stored(leaf) and leaf.codes.scale.shape[-2:-1] > (1,) and leaf.site != name
    }
    kept = {name: site_clips for name, site_clips in clips.items() if name not in grouped}
    weight_file.write(path, weight_file.Contents(leaves, kept, {}))


def load(path: str | os.PathLike[str], like: Any) -> tuple[Any, Clips]:
    """Loads what `save` wrote: packed weights in the tree of `like`, and clips, for `apply`.

    Args:
        path: the file.
        like: the parameters that `deploy` was given, or their shapes.

    Raises:
        ValueError: if the file is of another format or network, or damaged.

    Example:
        >>> from gossamer.core.quantization import Policy, max_abs, quantize
        >>> params, x = {"kernel": jnp.ones((16, 4))}, jnp.ones((2, 16))
        >>> policy = Policy(weights=(("kernel", max_abs(4)),))
        >>> network = quantize(lambda params, x: x @ params["kernel"], policy)
        >>> clips = network.init(params, x)
        >>> save("network.safetensors", network.deploy(params, clips, x), clips)
        >>> packed, clips = load("network.safetensors", like=params)  # for `network.apply`
    """
    remedy = "write it by `save` of core.quantization"
    if packing.read_format(path) == _FIRST:
        leaves, clips = packing.read(path, (_FIRST,), weight_file.KIND, remedy, _build_first)
    else:
        leaves, clips, _ = weight_file.read(path, remedy)
    return place_leaves(leaves, like, path), clips


def _build_first(header: dict[str, str], tree: dict[str, Any]) -> tuple[dict[str, Any], Clips]:
    """The leaves and clips of a file in the first format, which numbers its sites."""
    numbered_clips = tree.pop(CLIPS, {})
    clips = {
        site: numbered_clips.get(str(n), {}) for n, site in enumerate(json.loads(header["sites"]))
    }
    leaves = dict(named_leaves(tree, is_leaf=lambda leaf: not isinstance(leaf, dict)))
    for name, kept in json.loads(header["stored"]).items():
        leaves[name] = Stored(pack(leaves[name]), tuple(kept["shape"]), jnp.dtype(kept["dtype"]))
    return leaves, clips


def place_leaves(leaves: dict[str, Any], like: Any, path: str | os.PathLike[str]) -> Any:
    """The leaves of a file in the tree of their parameters."""
    stored_shapes = {name: leaf.shape for name, leaf in leaves.items()}
    wanted_shapes = {name: tuple(getattr(leaf, "shape", ())) for name, leaf in named_leaves(like)}
    if stored_shapes != wanted_shapes:
        differing = sorted({name for name, _ in stored_shapes.items() ^ wanted_shapes.items()})
        raise ValueError(
            f"{os.fspath(path)}: of another network than `like`, which differs in "
            f"{', '.join(differing)[:200]}."
        )

    def place(key: Any, leaf: Any) -> Any:
        stored = leaves[join(key)]
        return stored if is_stored(stored) else jnp.asarray(stored, jnp.result_type(leaf))

    return jax.tree.map_with_path(place, like)
