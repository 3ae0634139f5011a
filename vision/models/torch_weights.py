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

from ...core.layers import torch_layers
from ...core.trees import named_leaves

_NAMES = {
    "kernel": "weight",
    "scale": "weight",
    "bias": "bias",
    "mean": "running_mean",
    "var": "running_var",
}


def from_torch(state: Mapping[str, Any], variables: Any) -> Any:
    """Converts the weights of a torchvision or pytorch-cifar network for its twin from `create`.

    Args:
        state: a ``state_dict()`` of array-likes; "num_batches_tracked" is ignored.
        variables: "params" and "batch_stats" of the network, by arrays or shapes.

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
    missing = sorted(set(wanted.values()) - left)
    unknown = sorted(left - set(wanted.values()))
    if missing or unknown:
        raise ValueError(
            f"`state` must be of the same network: {missing[:3]} are missing, {unknown[:3]} are "
            "left over; create the network of the same name, form and number of classes."
        )

    def convert(path: str, leaf: Any) -> jax.Array:
        x = np.asarray(state[wanted[path]])
        if path.endswith("/kernel"):
            x = torch_layers.kernel(x)
        if x.shape != leaf.shape:
            raise ValueError(
                f"`state` must have the shapes of the network, got {x.shape} for {path} of shape "
                f"{leaf.shape}; create the network with the same width and number of classes."
            )
        return jnp.asarray(x, leaf.dtype)

    leaves = [convert(path, leaf) for path, leaf in named_leaves(variables)]
    return jax.tree.unflatten(jax.tree.structure(variables), leaves)


def _torch_name(path: str) -> str:
    """The name of "params/layer1.0/conv1/kernel" is "layer1.0.conv1.weight"."""
    _, *layers, leaf = path.split("/")
    return ".".join((*layers, _NAMES[leaf]))
