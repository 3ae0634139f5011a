"""A builder of ONNX graphs.

Values are identified by generated names.  Codes of up to four bits are stored two per byte (ONNX
INT4 and UINT4) and widened to bytes by ONNX Runtime's constant folding when a session starts.
"""

import itertools
from collections.abc import Sequence
from typing import Any

import numpy as np

from ....core.guards import extras

with extras.needed("export"):
    import onnx
    from onnx import TensorProto, helper, numpy_helper

CONTRIB = "com.microsoft"  # operators of ONNX Runtime that ONNX lacks
OPSET, CONTRIB_OPSET, IR_VERSION = 21, 1, 10

Shape = Sequence[int | str | None]


class Graph:
    """A graph under construction.

    Args:
        name: for messages.
        parent: the graph whose node holds this one, such as a loop.
    """

    def __init__(self, name: str, parent: "Graph | None" = None):
        """Starts an ONNX graph without nodes, constants, inputs or outputs."""
        self._name = name
        # A subgraph sees its parent's values, so both number their names from one counter.
        self._counter = itertools.count() if parent is None else parent._counter
        self._nodes: list[Any] = []
        self._constants: list[Any] = []
        self._inputs: list[Any] = []
        self._outputs: list[Any] = []

    def input(self, name: str, shape: Shape, dtype: Any = np.float32) -> str:
        """Declares an input; dynamic dimensions are named."""
        self._inputs.append(_describe(name, shape, dtype))
        return name

    def output(self, name: str, value: str, shape: Shape, dtype: Any = np.float32) -> None:
        """Declares a value as a named output."""
        self._nodes.append(helper.make_node("Identity", [value], [name]))
        self._outputs.append(_describe(name, shape, dtype))

    def constant(self, value: Any, dtype: Any = None) -> str:
        """Adds an initializer."""
        name = self.fresh("constant")
        self._constants.append(numpy_helper.from_array(np.asarray(value, dtype), name))
        return name

    def bytes_constant(self, codes: np.ndarray, *, bits: int) -> str:
        """Adds int8 or uint8 codes, stored in 4 bits if `bits` <= 4 and in bytes at run time.

        Returns the name of a value with the shape and type of `codes`.
        """
        if bits > 4:
            return self.constant(codes)
        is_signed = codes.dtype == np.int8
        # ONNX packs two 4-bit codes into a byte, the first in the low half; signed ones are in
        # two's complement, and an odd count is filled up with a zero.
        nibbles = codes.reshape(-1).astype(np.int16) & 15
        nibbles = np.append(nibbles, np.zeros(len(nibbles) % 2, np.int16))
        packed = (nibbles[0::2] | (nibbles[1::2] << 4)).astype(np.uint8)
        kind = TensorProto.INT4 if is_signed else TensorProto.UINT4
        name = self.fresh("codes")
        self._constants.append(
            helper.make_tensor(name, kind, codes.shape, packed.tobytes(), raw=True)
        )
        # ONNX Runtime folds this cast into a constant when a session starts.
        return self.add("Cast", name, to=TensorProto.INT8 if is_signed else TensorProto.UINT8)

    def add(self, operator: str, *inputs: str, domain: str = "", **attributes: Any) -> str:
        """A node with one output.

        Args:
            operator: of ONNX, or of ONNX Runtime with `domain`.
            *inputs: values; an empty name leaves out an optional one.
            domain: the operator set.
            **attributes: of the node; may include subgraphs.
        """
        (output,) = self.add_all(operator, *inputs, outputs=1, domain=domain, **attributes)
        return output

    def add_all(
        self, operator: str, *inputs: str, outputs: int, domain: str = "", **attributes: Any
    ) -> list[str]:
        """A node with several outputs; see `add`."""
        names = [self.fresh(operator.lower()) for _ in range(outputs)]
        attributes = {
            key: value.to_proto() if isinstance(value, Graph) else value
            for key, value in attributes.items()
        }
        self._nodes.append(helper.make_node(operator, inputs, names, domain=domain, **attributes))
        return names

    def subgraph(self, name: str) -> "Graph":
        """A graph to be an attribute of a node of this one, whose values it sees."""
        return Graph(name, parent=self)

    def to_proto(self) -> onnx.GraphProto:
        """The graph."""
        return helper.make_graph(
            self._nodes, self._name, self._inputs, self._outputs, self._constants
        )

    def to_model(self) -> onnx.ModelProto:
        """The graph as a model, to be written to a file."""
        opsets = [helper.make_opsetid("", OPSET), helper.make_opsetid(CONTRIB, CONTRIB_OPSET)]
        return helper.make_model(
            self.to_proto(),
            opset_imports=opsets,
            ir_version=IR_VERSION,
            producer_name="gossamer",
        )

    def fresh(self, kind: str) -> str:
        """A name that is unique in this graph and its parents."""
        return f"{kind}_{next(self._counter)}"


def _describe(name: str, shape: Shape, dtype: Any) -> onnx.ValueInfoProto:
    kind = helper.np_dtype_to_tensor_dtype(np.dtype(dtype))
    return helper.make_tensor_value_info(name, kind, list(shape))
