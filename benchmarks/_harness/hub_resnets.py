"""timm's pretrained ResNets as functions of JAX."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from safetensors.numpy import load_file

from ...core.models import hub

Params = dict[str, Any]

MEAN = np.array([0.485, 0.456, 0.406], np.float32)  # of ImageNet's colors
DEVIATION = np.array([0.229, 0.224, 0.225], np.float32)


def resnet(layers: Any, x: Any) -> Any:
    """The logits of timm's ResNets, by the operations of `JaxLayers` or `OnnxLayers`."""
    x = layers.pool(layers.relu(layers.convolve(x, "conv1", "bn1", 2)))
    blocks = {name.split(".conv1")[0] for name in layers.params if ".conv1" in name}
    for block in sorted(blocks):
        is_bottleneck = f"{block}.conv3.weight" in layers.params
        stride = 2 if block.endswith(".0") and block != "layer1.0" else 1
        y = x
        for number, step in enumerate([1, stride, 1] if is_bottleneck else [stride, 1], 1):
            y = y if number == 1 else layers.relu(y)
            y = layers.convolve(y, f"{block}.conv{number}", f"{block}.bn{number}", step)
        if f"{block}.downsample.0.weight" in layers.params:
            x = layers.convolve(x, f"{block}.downsample.0", f"{block}.downsample.1", stride)
        x = layers.relu(layers.add(x, y))
    return layers.classify(x)


def load_params(model: str) -> Params:
    """PyTorch's weights, with each batch normalization as a scale and a bias."""
    tensors = load_file(hub.download(f"timm/{model}.a1_in1k", "model.safetensors"))
    params = {name: x for name, x in tensors.items() if x.ndim > 1 or name == "fc.bias"}
    for norm in (name.removesuffix(".running_var") for name in tensors if "running_var" in name):
        scale = tensors[f"{norm}.weight"] / np.sqrt(tensors[f"{norm}.running_var"] + 1e-5)
        params[f"{norm}.scale"] = scale
        params[f"{norm}.bias"] = tensors[f"{norm}.bias"] - scale * tensors[f"{norm}.running_mean"]
    return params


@dataclasses.dataclass
class JaxLayers:
    """Operations on images with channels last and kernels ``[height, width, in, out]``.

    That is the layout in which XLA is fastest.
    """

    params: Params
    add, relu = staticmethod(jnp.add), staticmethod(jax.nn.relu)

    def convolve(self, x: jax.Array, name: str, norm: str, stride: int) -> jax.Array:
        """A convolution and its batch normalization."""
        y = convolve(self.params[f"{name}.weight"], x, stride)
        return y * self.params[f"{norm}.scale"] + self.params[f"{norm}.bias"]

    def pool(self, x: jax.Array) -> jax.Array:
        """The maximum of 3 x 3 pixels, with a stride of 2."""
        padding = (0, 0), (1, 1), (1, 1), (0, 0)
        return jax.lax.reduce_window(x, -np.inf, jax.lax.max, (1, 3, 3, 1), (1, 2, 2, 1), padding)

    def classify(self, x: jax.Array) -> jax.Array:
        """Logits of the mean pixel."""
        return x.mean((1, 2)) @ self.params["fc.weight"].T + self.params["fc.bias"]


def convolve(kernel: jax.Array, x: jax.Array, stride: int = 1) -> jax.Array:
    """A convolution with channels last, padded by half the kernel."""
    padding, axes = [(len(kernel) // 2, len(kernel) // 2)] * 2, ("NHWC", "HWIO", "NHWC")
    return jax.lax.conv_general_dilated(x, kernel, (stride, stride), padding, None, None, axes)
