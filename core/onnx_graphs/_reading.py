"""Reads an ONNX file into a `Graph`. Weights in files of their own are mapped, not read."""

import importlib
import math
from pathlib import Path
from typing import Any

import numpy as np

from ..guards import extras
from ._local_functions import check_expansion
from .graph import DTYPES, Graph, Input, Node

OLDEST_OPSET = 11
NEWEST_OPSET = 29  # A later one may give an operator another meaning under the same name.
_OWN_DOMAINS = ("", "ai.onnx")
# Attributes of the operator Constant that hold plain numbers.
_CONSTANT_DTYPES = {
    "value_float": np.float32,
    "value_floats": np.float32,
    "value_int": np.int64,
    "value_ints": np.int64,
}


def read_graph(path: Path) -> Graph:
    """Returns the graph of a file; raises a ValueError that does not name the file."""
    onnx = extras.import_module("onnx", "pretrained")
    model = onnx.ModelProto()
    try:
        model.ParseFromString(path.read_bytes())
    except importlib.import_module("google.protobuf.message").DecodeError as error:
        raise ValueError("it is damaged, or no ONNX file; download or export it again.") from error
    opsets = [x.version for x in model.opset_import if x.domain in _OWN_DOMAINS]
    if not (opsets and model.graph.output):
        raise ValueError("it holds no graph of ONNX; download or export it again.")
    if opsets[0] < OLDEST_OPSET:
        raise ValueError(
            f"its opset must be {OLDEST_OPSET} or later, got {opsets[0]}; export it again, or "
            "convert it by `onnx.version_converter`."
        )
    if opsets[0] > NEWEST_OPSET:
        raise ValueError(
            f"its opset must be {NEWEST_OPSET} or earlier, got {opsets[0]}; export it for an "
            "earlier one, or upgrade gossamer."
        )
    if model.functions:
        check_expansion(model)
        model = importlib.import_module("onnx.inliner").inline_local_functions(model)
    return _Reader(onnx, path, opsets[0]).graph(model.graph)


class _Reader:
    """Turns the messages of one file into plain values."""

    def __init__(self, onnx: Any, path: Path, opset: int):
        self._onnx, self._path, self._opset = onnx, path, opset
        self._mapped: dict[Path, np.ndarray] = {}

    def graph(self, graph: Any) -> Graph:
        if graph.sparse_initializer:
            raise ValueError("it has sparse weights; export it with dense ones.")
        arrays = {tensor.name: self._array(tensor) for tensor in graph.initializer}
        nodes = []
        for node in map(self._node, graph.node):
            if (value := _constant(node)) is None:
                nodes.append(node)
            else:
                arrays[node.outputs[0]] = value
        # Old files list their weights among the inputs too.
        inputs = tuple(self._input(value) for value in graph.input if value.name not in arrays)
        outputs = tuple(value.name for value in graph.output)
        return Graph(inputs, outputs, tuple(nodes), arrays, self._opset)

    def _node(self, node: Any) -> Node:
        operator = node.op_type if node.domain in _OWN_DOMAINS else f"{node.domain}.{node.op_type}"
        attributes = {
            attribute.name: self._value(self._onnx.helper.get_attribute_value(attribute))
            for attribute in node.attribute
        }
        return Node(operator, _trim(node.input), _trim(node.output), attributes)

    def _value(self, value: Any) -> Any:
        if isinstance(value, list):
            return tuple(map(self._value, value))
        if isinstance(value, self._onnx.TensorProto):
            return self._array(value)
        if isinstance(value, self._onnx.GraphProto):
            return self.graph(value)
        return value.decode(errors="replace") if isinstance(value, bytes) else value

    def _input(self, value: Any) -> Input:
        tensor = value.type.tensor_type
        dtype = self._dtype(tensor.elem_type, value.name)
        if not tensor.HasField("shape"):
            return Input(value.name, dtype, None)
        sizes = (
            size.dim_value if size.HasField("dim_value") and size.dim_value >= 0 else size.dim_param
            for size in tensor.shape.dim
        )
        return Input(value.name, dtype, tuple("any" if size == "" else size for size in sizes))

    def _dtype(self, number: int, name: str) -> np.dtype:
        if number not in DTYPES:
            names = {x: kind for kind, x in self._onnx.TensorProto.DataType.items() if x}
            raise ValueError(
                f"{name!r} must be an array of ordinary numbers, got "
                f"{names.get(number, 'another type')}; export the network in float."
            )
        return DTYPES[number]

    def _array(self, tensor: Any) -> np.ndarray:
        dtype = self._dtype(tensor.data_type, tensor.name)
        if tensor.data_location == self._onnx.TensorProto.EXTERNAL:
            return self._map(tensor, dtype)
        try:
            return self._onnx.numpy_helper.to_array(tensor)
        except ValueError as error:
            raise ValueError(
                f"{tensor.name!r} has too few or too many numbers; download or export it again."
            ) from error

    def _map(self, tensor: Any, dtype: np.dtype) -> np.ndarray:
        entries = {entry.key: entry.value for entry in tensor.external_data}
        path = self._locate(entries.get("location", ""))
        start, size = int(entries.get("offset", 0)), math.prod(tensor.dims) * dtype.itemsize
        fits = start >= 0 and start + size <= path.stat().st_size
        if not fits or int(entries.get("length", size)) != size:
            raise ValueError(f"{path.name} lacks {tensor.name!r}; download or export both again.")
        if not size:
            return np.zeros(tuple(tensor.dims), dtype)
        if path not in self._mapped:
            self._mapped[path] = np.asarray(np.memmap(path, np.uint8, "r"))
        return self._mapped[path][start : start + size].view(dtype).reshape(tuple(tensor.dims))

    def _locate(self, location: str) -> Path:
        """Finds a file of weights. A stranger's model must not read a user's other files."""
        path = self._path.parent / location
        folders = _list_own_folders(self._path)
        is_plain = not Path(location).is_absolute() and ".." not in Path(location).parts
        if not (is_plain and any(path.resolve().is_relative_to(x) for x in folders)):
            raise ValueError(f"its weights must lie in its own folder, but it names {location!r}.")
        if not path.is_file():
            raise ValueError(f"its weights are in {location!r}, which must lie beside it.")
        return path


def _list_own_folders(model: Path) -> list[Path]:
    """Lists the folders to which a link beside a model may lead.

    The hub's cache links each file to ``models--NAME/blobs``, and from there a large one on to a
    folder below ``blobs``, which all repositories share.
    """
    folders = [model.parent.resolve(), model.resolve().parent]
    if model.is_symlink():
        blobs = (model.parent / model.readlink()).parent.resolve()
        if blobs.match("*--*/blobs"):
            folders += [blobs, blobs.parents[1] / "blobs"]
    return folders


def _constant(node: Node) -> np.ndarray | None:
    """Returns the value of a node that only holds one."""
    if node.operator != "Constant" or len(node.attributes) != 1 or not node.outputs:
        return None
    ((name, value),) = node.attributes.items()
    if name in _CONSTANT_DTYPES:
        return np.array(value, _CONSTANT_DTYPES[name])
    return value if isinstance(value, np.ndarray) else None


def _trim(names: Any) -> tuple[str, ...]:
    """Drops the empty names at the end, which stand for nothing."""
    names = list(names)
    while names and not names[-1]:
        names.pop()
    return tuple(names)
