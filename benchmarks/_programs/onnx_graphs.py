"""A vision Transformer of one layer as `from_onnx` runs it, in float and in four bits."""

from typing import Any

import jax
import numpy as np

from ...core.onnx_graphs._masking import fuse_masked_softmax
from ...core.onnx_graphs.function import GraphFunction
from ...core.onnx_graphs.graph import Graph, Input, Node
from ...core.quantization import deployed
from .program import Program
from .quantization import round_all

SIZE = 64
_SHAPES = {"filters": (SIZE, 3, 4, 4), "gain": (SIZE,), "head": (32, SIZE)}
_SHAPES |= dict.fromkeys(("to_query", "to_key", "to_value"), (SIZE, SIZE))


def _make_function() -> GraphFunction:
    """The graph as the reader gives it, so that this program needs no package onnx."""

    def node(result: str, operator: str, *inputs: str, **attributes: Any) -> Node:
        return Node(operator, inputs, (result,), attributes)

    nodes = (
        node("larger", "Resize", "images", "", "factors", mode="linear"),
        node("patches", "Conv", "larger", "filters", strides=(4, 4)),
        node("pooled", "MaxPool", "patches", kernel_shape=(2, 2), strides=(2, 2)),
        node("flat", "Reshape", "pooled", "flat_shape"),
        node("tokens", "Transpose", "flat", perm=(0, 2, 1)),
        node("normal", "LayerNormalization", "tokens", "gain"),
        *(node(name, "MatMul", "normal", f"to_{name}") for name in ("query", "key", "value")),
        node("keys", "Transpose", "key", perm=(0, 2, 1)),
        node("scores", "MatMul", "query", "keys"),
        node("weights", "Softmax", "scores"),
        node("mixed", "MatMul", "weights", "value"),
        node("active", "Gelu", "mixed"),
        node("mean", "ReduceMean", "active", "token_axis", keepdims=0),
        node("logits", "Gemm", "mean", "head", transB=1),
    )
    constants = {
        "factors": np.array([1, 1, 2, 2], np.float32),
        "flat_shape": np.array([0, SIZE, -1]),
        "token_axis": np.array([1]),
    }
    images = Input("images", np.dtype(np.float32), None)
    return GraphFunction(fuse_masked_softmax(Graph((images,), ("logits",), nodes, constants, 20)))


def _draw(key: jax.Array) -> tuple[dict[str, Any], jax.Array]:
    keys = dict(zip(_SHAPES, jax.random.split(key, len(_SHAPES)), strict=True))
    params = {name: jax.random.normal(keys[name], _SHAPES[name]) / SIZE**0.5 for name in _SHAPES}
    return params, jax.random.normal(key, (4, 3, 16, 16))


def _float(n: int) -> Program:
    return Program(_make_function(), _draw)


def _four_bits(n: int) -> Program:
    apply = _make_function()

    def arguments(key: jax.Array) -> tuple[Any, ...]:
        params, images = _draw(key)
        return round_all(apply, params, images), images

    return Program(deployed(apply), arguments)


PROGRAMS = {"from_onnx": _float, "from_onnx_4_bits": _four_bits}
