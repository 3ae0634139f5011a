"""PyTorch weights for the networks of `models`.

    kernel [height, width, in, out]  <-  weight [out, in, height, width]
    kernel [in, out]                 <-  weight [out, in]
    scale, bias, mean, var           <-  weight, bias, running_mean, running_var

The ImageNet forms take the weights of torchvision, the CIFAR forms those of pytorch-cifar.
"""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ...core.jax_tools.trees import named_leaves
from ...core.layers import torch_layers

_NAMES = {
    "kernel": "weight",
    "scale": "weight",
    "bias": "bias",
    "mean": "running_mean",
    "var": "running_var",
}
# The names of the last layer in the catalog. AlexNet also has a hidden "classifier.1", so the first
# name that a network has is its head.
_HEADS = ("fc", "linear", "classifier.6", "classifier.1", "classifier")


def from_torch(state: Mapping[str, Any], variables: Any, *, new_head: bool = False) -> Any:
    """Converts the weights of a torchvision or pytorch-cifar network for its twin from `create`.

    Args:
        state: a ``state_dict()`` of array-likes; "num_batches_tracked" is ignored.
        variables: "params" and "batch_stats" of the network, by arrays or shapes.
        new_head: whether the last layer keeps its values from `variables`, for fine-tuning on other
            classes. The last layer of `state` is then ignored, and may be absent.

    Returns:
        `variables` with the values of `state`.

    Raises:
        ValueError: if names or shapes differ between the two networks.

    Example:
        >>> from gossamer.vision import from_torch
        >>> variables = {"params": {"fc": {"kernel": jnp.zeros((3, 2))}}}  # as from `network.init`
        >>> state = {"fc.weight": np.ones((2, 3))}  # as from `model.state_dict()`
        >>> from_torch(state, variables)["params"]["fc"]["kernel"].shape
        (3, 2)
    """
    left = {name for name in state if not name.endswith("num_batches_tracked")}
    wanted = {path: _torch_name(path) for path, _ in named_leaves(variables)}
    if new_head:
        head = _find_head(variables)
        left = {name for name in left if not name.startswith(f"{head}.")}
        wanted = {path: name for path, name in wanted.items() if not name.startswith(f"{head}.")}
    missing = sorted(set(wanted.values()) - left)
    unknown = sorted(left - set(wanted.values()))
    if missing or unknown:
        raise ValueError(
            f"`state` must be of the same network: {missing[:3]} are missing, {unknown[:3]} are "
            "left over; create the network of the same name and form. If only the last layer "
            "differs, pass `new_head=True`."
        )

    def convert(path: str, leaf: Any) -> jax.Array:
        if path not in wanted:  # the new head
            return leaf
        x = np.asarray(state[wanted[path]])
        if path.endswith("/kernel"):
            x = torch_layers.kernel(x)
        if x.shape != leaf.shape:
            raise ValueError(
                f"`state` must have the shapes of the network, got {x.shape} for {path} of shape "
                f"{leaf.shape}; create the network with the same width. For another number of "
                "classes, pass `new_head=True`."
            )
        return jnp.asarray(x, leaf.dtype)

    leaves = [convert(path, leaf) for path, leaf in named_leaves(variables)]
    return jax.tree.unflatten(jax.tree.structure(variables), leaves)


def _find_head(variables: Any) -> str:
    """Names the last layer of a network, and checks that it has initial values."""
    head = next((name for name in _HEADS if name in variables["params"]), None)
    if head is None:
        raise ValueError(
            f"`new_head` needs a last layer named one of {_HEADS}; use a network from `create`."
        )
    if any(isinstance(x, jax.ShapeDtypeStruct) for x in jax.tree.leaves(variables["params"][head])):
        raise ValueError(
            f"`new_head` needs initial values for {head!r}, got only shapes; pass the `variables` "
            "from `network.init`."
        )
    return head


def _torch_name(path: str) -> str:
    """The name of "params/layer1.0/conv1/kernel" is "layer1.0.conv1.weight"."""
    _, *layers, leaf = path.split("/")
    return ".".join((*layers, _NAMES[leaf]))
