"""A `GraphFunction` as plain values for JSON, from which it runs again without the package onnx."""

import base64
from collections.abc import Collection
from typing import Any

import numpy as np

from . import _interpreter
from .function import GraphFunction
from .graph import DTYPE_NUMBERS, DTYPES, Graph, Input, Node


def encode(function: GraphFunction) -> Any:
    """Returns the function's graph, with its constants but without its parameters."""
    return _encode(function.graph)


def decode(encoded: Any, parameters: Collection[str]) -> GraphFunction:
    """Undoes `encode`; raises a ValueError if an operator or a parameter's name is missing."""
    graph = _decode(encoded)
    _interpreter.check(graph, parameters)
    return GraphFunction(graph)


def _encode(value: Any) -> Any:
    if isinstance(value, Graph):
        return {
            "inputs": [[x.name, DTYPE_NUMBERS[x.dtype], x.shape] for x in value.inputs],
            "outputs": value.outputs,
            "nodes": [[*node[:3], _encode_all(node.attributes)] for node in value.nodes],
            "arrays": _encode_all(value.arrays),
            "opset": value.opset,
        }
    if isinstance(value, np.ndarray):
        content = base64.b64encode(value.tobytes()).decode()
        return {"dtype": DTYPE_NUMBERS[value.dtype], "shape": value.shape, "bytes": content}
    return value


def _decode(value: Any) -> Any:
    if isinstance(value, list):
        return tuple(value)
    if not isinstance(value, dict):
        return value
    if "bytes" in value:
        content = base64.b64decode(value["bytes"])
        return np.frombuffer(content, DTYPES[value["dtype"]]).reshape(value["shape"])
    inputs = (Input(name, DTYPES[dtype], _decode(shape)) for name, dtype, shape in value["inputs"])
    nodes = (
        Node(operator, tuple(names), tuple(results), _decode_all(attributes))
        for operator, names, results, attributes in value["nodes"]
    )
    arrays = _decode_all(value["arrays"])
    return Graph(tuple(inputs), tuple(value["outputs"]), tuple(nodes), arrays, value["opset"])


def _encode_all(values: Any) -> dict[str, Any]:
    return {name: _encode(value) for name, value in values.items()}


def _decode_all(values: Any) -> dict[str, Any]:
    return {name: _decode(value) for name, value in values.items()}
