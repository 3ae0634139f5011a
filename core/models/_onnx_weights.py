"""Tells whether an ONNX file was exported from a checkpoint, or before that was trained further.

Exports rename and transpose tensors, so they are matched by their contents. They also leave out
what they do not need, fold batch normalization into convolutions, and compute constants ahead.
"""

import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ..guards import extras

_EPSILONS = 1e-5, 1e-3  # of batch normalization: the defaults of PyTorch and of TensorFlow
_TOLERANCE = 1e-5  # as a share of a tensor's largest element: a hundred roundings of float32


def has_weights_of(path: Path, checkpoint: Mapping[str, np.ndarray]) -> bool:
    """Tells whether the weights of a graph are those of a checkpoint."""
    weights = {_digest(x): x for x in _read_graph_weights(path)}
    matched, left_over = set(), []  # digests, and the checkpoint's tensors that the graph lacks
    for tensor in filter(_is_trained, checkpoint.values()):
        digests = {_digest(tensor), _digest(tensor.T)}
        matched |= digests
        if digests.isdisjoint(weights):
            left_over.append(tensor.squeeze())
    norms = _fold_normalizations(checkpoint)
    unmatched = [
        x
        for key, x in weights.items()
        if key not in matched and not _is_folded(x, left_over, norms)
    ]
    if 2 * sum(x.size for x in unmatched) > sum(x.size for x in weights.values()):
        return False  # too much for constants, such as the sines of positions
    return not any(_may_have_become(x, tensor) for x in unmatched for tensor in left_over)


def _may_have_become(weight: np.ndarray, tensor: np.ndarray) -> bool:
    """Tells whether two shapes are equal, but perhaps for the number of labels or of tokens."""
    if weight.ndim == 2 and tensor.ndim <= 2:  # A head of one label is a vector.
        return not set(weight.shape).isdisjoint(tensor.shape)
    return weight.size == tensor.size and (weight.ndim == 1 or weight.ndim == tensor.ndim)


def _fold_normalizations(checkpoint: Mapping[str, np.ndarray]) -> list[np.ndarray]:
    """Lists the scales and shifts, [2, channels], that each batch normalization may amount to."""
    norms = []
    for layer in (x.removesuffix("running_var") for x in checkpoint if x.endswith("running_var")):
        names = [layer + part for part in ("weight", "bias", "running_mean", "running_var")]
        if all(name in checkpoint for name in names):
            gain, bias, mean, variance = (checkpoint[name].astype(np.float32) for name in names)
            scales = (gain / np.sqrt(variance + epsilon) for epsilon in _EPSILONS)
            norms += [np.stack([scale, bias - mean * scale]) for scale in scales]
    return norms


def _is_folded(
    weight: np.ndarray, tensors: Sequence[np.ndarray], norms: Sequence[np.ndarray]
) -> bool:
    """Tells whether a kernel or a bias is one of `tensors` with a normalization folded into it."""
    tolerance = _TOLERANCE * abs(weight).max()
    rows = weight.reshape(len(weight), -1)  # one for each output channel
    originals = [x.reshape(rows.shape) for x in tensors if x.shape == weight.shape]
    if weight.ndim == 1:
        originals.append(np.zeros_like(rows))  # of a convolution without a bias
    for scale, shift in (norm[..., None] for norm in norms if norm.shape[1] == len(rows)):
        scaled = rows - shift if weight.ndim == 1 else rows
        # The first column rules out nearly all, at little cost.
        likely = (x for x in originals if abs(x[:, :1] * scale - scaled[:, :1]).max() <= tolerance)
        if any(abs(x * scale - scaled).max() <= tolerance for x in likely):
            return True
    return False


def _read_graph_weights(path: Path) -> list[np.ndarray]:
    """Reads the weights of an ONNX file, without their axes of size 1."""
    onnx = extras.import_module("onnx", "pretrained")
    try:
        graph = onnx.load(path, load_external_data=False).graph
        constants = [x.t for node in graph.node for x in node.attribute if x.HasField("t")]
        arrays = [_read_tensor(onnx, x, path.parent) for x in (*graph.initializer, *constants)]
    except Exception:  # `from_onnx` tells what is wrong with the file.
        return []
    return [x.squeeze() for x in arrays if _is_trained(x)]


def _read_tensor(onnx: Any, tensor: Any, folder: Path) -> np.ndarray:
    """Reads a tensor of the graph in `folder`, also from external data in the hub's cache."""
    for entry in tensor.external_data:
        if entry.key == "location" and Path(entry.value).name == entry.value:
            # onnx refuses links, of which that cache consists. The numbers are only compared.
            file = (folder / entry.value).resolve()
            folder, entry.value = file.parent, file.name
    return onnx.numpy_helper.to_array(tensor, str(folder))


def _is_trained(x: np.ndarray) -> bool:
    """Tells floats that differ from each other from indices, masks and fill values."""
    return x.dtype.kind not in "biuOSU" and x.size > 1 and bool(np.any(x != x.flat[0]))


def _digest(x: np.ndarray) -> bytes:
    return hashlib.sha256(np.ascontiguousarray(x, np.float32).data).digest()
