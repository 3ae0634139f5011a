"""Parameters of single layers, from the tensors of a PyTorch `state_dict`."""

from collections.abc import Callable

import numpy as np

Tensors = Callable[[str], np.ndarray]
"""Finds a tensor by its name."""


def kernel(weight: np.ndarray) -> np.ndarray:
    """``[out, in, *window]`` as ``[*window, in, out]``."""
    return weight.transpose(*range(2, weight.ndim), 1, 0)


def dense(tensor: Tensors, name: str) -> dict[str, np.ndarray]:
    """Kernel and bias of a linear layer or a convolution."""
    return {"kernel": kernel(tensor(f"{name}.weight")), "bias": tensor(f"{name}.bias")}


def norm(tensor: Tensors, name: str) -> dict[str, np.ndarray]:
    """Scale and bias of a layer normalization."""
    return {"scale": tensor(f"{name}.weight"), "bias": tensor(f"{name}.bias")}


def lstm(tensor: Tensors, name: str, layer: int = 0) -> dict[str, dict[str, np.ndarray]]:
    """The dense layers "input" and "hidden" of an LSTM; the first has the sum of both biases."""
    bias = tensor(f"{name}.bias_ih_l{layer}") + tensor(f"{name}.bias_hh_l{layer}")
    return {
        "input": {"kernel": tensor(f"{name}.weight_ih_l{layer}").T, "bias": bias},
        "hidden": {"kernel": tensor(f"{name}.weight_hh_l{layer}").T},
    }
