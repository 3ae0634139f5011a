"""A quantized network as an ONNX file for stock ONNX Runtime, with the very codes of gossamer.

A weight is W = diag(s) H (codes * steps * scale), see `Stored`. It becomes

    a product    x W = MatMulIntegerToFloat(round((x * s) H / r), codes * steps, scale) * r
                 or    MatMulNBits((x * s) H, codes, steps * scale)
    a lookup     W[i] = GatherBlockQuantized(codes, i, steps * scale) H * s
    else         W itself

Each row of x has its own scale r, so that no answer depends on its batch. ONNX Runtime's
DynamicQuantizeMatMul would take one for all rows, and lose them all to a single large value.

The file has codes and steps as they are; plain operators make the rest of them, which ONNX Runtime
evaluates when it loads the file. Inputs and outputs are those of the original.
"""

import itertools
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ...files import whole_file
from ...guards import extras
from ...jax_tools import global_arrays
from ...kernels.matmul.layout import GROUP
from ...kernels.matmul.smoothing import split
from ...onnx_graphs.function import read_checked
from ...onnx_graphs.graph import DTYPE_NUMBERS, Graph, Node
from .._tracing.stored import Stored, input_clips, is_stored, rotate

_DOMAIN = "com.microsoft"
_INT8_ACTIVATIONS, _FLOAT_ACTIVATIONS = 4, 0  # values of `accuracy_level`
_BYTE_ZERO = 128  # Weights are unsigned, since sums with signed ones saturate without VNNI.
_LARGEST_BYTE = 127  # of the inputs, around their zero
_OPSET_OF_ROW_SCALES, _OPSET_OF_AXES_AS_INPUTS = 13, 18  # of QuantizeLinear, and of reductions
# In ONNX Runtime, blocks of 128 take a third less time as 4 x 32; those of 64 would take longer.
_MIN_FACTORED_ROTATION, _INNER_ROTATION = 128, 32
_FLOAT = DTYPE_NUMBERS[np.dtype(np.float32)]
_LARGEST_FILE = 2**31 - 1  # of protobuf
# By the names of plain matrices: the weight, and whether its first axis is that of the inputs.
Views = Mapping[str, tuple[str, bool]]


def write(path: Path, source: Path, params: Mapping[str, Any], *, nbits: bool = False) -> None:
    """Writes the graph of the file `source` with quantized `params` as its weights, atomically.

    With `nbits`, all products are MatMulNBits; else only those of float inputs.
    """
    if path.resolve() == source.resolve():
        raise ValueError(
            f"{path}: saving here would overwrite the original model. Choose another path."
        )
    onnx, graph = extras.import_module("onnx", "pretrained"), read_checked(source)
    _check_params(params, graph, source)
    params = global_arrays.gather_missing(params)
    # Training also changes the parameters that stay in float.
    floats = {
        name: np.asarray(x, graph.arrays[name].dtype)
        for name, x in params.items()
        if not is_stored(x)
    }
    weights = {name: x for name, x in params.items() if is_stored(x)}
    writer = _Writer(onnx, weights, graph.opset, nbits)
    nodes, arrays = writer.convert(graph._replace(arrays={**graph.arrays, **floats}))
    original = onnx.load(source, load_external_data=False)
    names = {given.name for given in graph.inputs}
    inputs = [value for value in original.graph.input if value.name in names]
    converted = onnx.helper.make_graph(nodes, "quantized", inputs, original.graph.output, arrays)
    opsets = [onnx.helper.make_opsetid("", graph.opset), onnx.helper.make_opsetid(_DOMAIN, 1)]
    # The oldest version that has the opset, since runtimes refuse those that they do not know.
    version = onnx.helper.find_min_ir_version_for(opsets[:1])
    model = onnx.helper.make_model(
        converted, opset_imports=opsets, ir_version=version, producer_name="gossamer"
    )
    model.metadata_props.extend(original.metadata_props)
    if sum(len(x.raw_data) for x in arrays) > _LARGEST_FILE:
        raise ValueError(
            f"{path}: the quantized model would exceed the 2 GB size limit of an ONNX file. Save "
            "it as a .safetensors file instead."
        )
    whole_file.write_bytes(path, model.SerializeToString())


def _check_params(params: Any, graph: Graph, source: Path) -> None:
    """Refuses the weights of another graph, and those that ONNX Runtime has no operator for."""
    shapes = {name: x.shape for name, x in graph.arrays.items()}
    if not isinstance(params, Mapping) or any(
        name not in shapes or shapes[name] != x.shape for name, x in params.items()
    ):
        raise ValueError(
            f"{source}: the weights in this ONNX file do not match the names and shapes of the "
            "quantized parameters. Pass the file that you loaded with `from_onnx`."
        )
    for name, x in params.items():
        if is_stored(x) and (x.smoothing is None or input_clips(x)):
            raise ValueError(
                f"cannot export the weight {name} to ONNX, because ONNX Runtime has no operator "
                "for its custom quantization policy. Use the `low_bits` policy or "
                "`quantize_pretrained`."
            )


class _Writer:
    """Collects the nodes and the arrays of a converted graph."""

    def __init__(self, onnx: Any, weights: Mapping[str, Stored], opset: int, nbits: bool):
        self._onnx, self._weights, self._opset, self._nbits = onnx, weights, opset, nbits
        self._nodes: list[Any] = []
        self._numbers = itertools.count()  # for the names of values
        self._arrays: dict[str, np.ndarray] = {}
        self._constants: dict[Any, str] = {}  # names by contents
        self._codes: dict[str, tuple[str, str]] = {}  # names of a weight's codes and steps

    def convert(self, graph: Graph) -> tuple[list[Any], list[Any]]:
        """Returns the nodes and the initializers."""
        self._write_nodes(graph, self._find_matrices())
        used, rest = self._used_names(graph.outputs), self._nodes
        self._nodes = []  # The weights in float come first.
        for name in (name for name in self._weights if name in used):
            self._dequantize(name)
        self._nodes += rest
        used = self._used_names(graph.outputs)
        arrays = {name: x for name, x in graph.arrays.items() if name not in self._weights}
        tensors = [
            self._tensor(x, name) for name, x in (arrays | self._arrays).items() if name in used
        ]
        return self._nodes, tensors

    def _write_nodes(self, graph: Graph, outer_views: Views) -> None:
        """Writes the nodes of a graph or of a branch."""
        views = _follow_views(graph, outer_views)
        for node in graph.nodes:
            if not (self._multiply(node, views) or self._look_up(node, views)):
                copy = self._copy(node, views)
                self._nodes.append(copy)
        self._drop_unused(graph.outputs)

    def _write_branch(self, branch: Graph, views: Views) -> Any:
        """Writes a branch of If, whose arrays and float weights belong to the outermost graph."""
        outer_nodes, self._nodes = self._nodes, []
        self._write_nodes(branch, views)
        # An output of a branch must be made inside it.
        names = [self._add("Identity", name) for name in branch.outputs]
        nodes, self._nodes = self._nodes, outer_nodes
        outputs = [*map(self._onnx.helper.make_empty_tensor_value_info, names)]
        return self._onnx.helper.make_graph(nodes, "branch", [], outputs)

    def _find_matrices(self) -> Views:
        """Returns the weights that are plain matrices."""
        views = {}
        for name, weight in self._weights.items():
            layout = weight.layout
            is_plain = layout and layout.shape == weight.shape and len(weight.shape) == 2
            if layout and is_plain and weight.codes.shape == layout.matrices:  # without padding
                views[name] = name, layout.axes.inputs == (0,)
        return views

    def _multiply(self, node: Node, views: Views) -> bool:
        """Writes a node that is a product with a weight; returns whether it is one."""
        if node.operator not in ("MatMul", "Gemm") or node.inputs[1] not in views:
            return False
        (name, has_inputs_first), options = views[node.inputs[1]], node.attributes
        is_scaled = options.get("alpha", 1) != 1 or options.get("beta", 1) != 1
        # Only a plain x W takes codes: after `transB`, the inputs must be the weight's first axis.
        if is_scaled or options.get("transA") or has_inputs_first == bool(options.get("transB")):
            return False
        weight = self._weights[name]
        x = self._cast(node.inputs[0], np.float32, weight.dtype)
        if weight.smoothing is not None:
            factors, is_rotated = split(weight.smoothing)
            x = self._switch(self._add("Mul", x, self._constant(factors)), weight, is_rotated)
        takes_bytes = weight.activation is not None and not self._nbits
        y = self._multiply_bytes(x, name) if takes_bytes else self._multiply_packed(x, name)
        y = self._cast(y, weight.dtype, np.float32)
        self._add(
            "Add" if node.inputs[2:] else "Identity", y, *node.inputs[2:], name=node.outputs[0]
        )
        return True

    def _multiply_bytes(self, x: str, name: str) -> str:
        """Writes the product with codes times steps, which ONNX Runtime holds as a byte each."""
        quantized = self._weights[name].codes
        (inputs, outputs), zero = quantized.shape, self._constant(np.float32(_BYTE_ZERO))
        unsigned = self._cast(self._add("Add", self._unpack(name), zero), np.uint8, np.float32)
        # [inputs, outputs]. ONNX Runtime computes it once, when it loads the file.
        matrix = self._add("Transpose", self._reshape(unsigned, (outputs, inputs)))
        scale = self._constant(np.ravel(quantized.scale))
        zeros = self._constant(np.full(outputs, _BYTE_ZERO, np.uint8))
        codes, row_scales = self._round_rows(x, inputs)
        one, input_zero = self._constant(np.float32(1)), self._constant(np.uint8(_BYTE_ZERO))
        # The operator gets the scale 1 for its inputs; those of the rows multiply its result.
        operands = codes, matrix, one, scale, input_zero, zeros
        product = self._add("MatMulIntegerToFloat", *operands, domain=_DOMAIN)
        return self._add("Mul", product, row_scales)

    def _round_rows(self, x: str, width: int) -> tuple[str, str]:
        """Rounds inputs [..., width] to unsigned bytes, with a scale [..., 1] for each row."""
        # Two reductions only read; absolute values would have to be written first.
        lowest, highest = self._reduce_rows("ReduceMin", x), self._reduce_rows("ReduceMax", x)
        floor = self._constant(np.float32(1e-30))  # for a row of zeros
        largest = self._add("Max", highest, self._add("Neg", lowest), floor)
        scales = self._add("Div", largest, self._constant(np.float32(_LARGEST_BYTE)))
        zero = self._constant(np.uint8(_BYTE_ZERO))
        if self._opset < _OPSET_OF_ROW_SCALES:
            one = self._constant(np.float32(1))
            return self._add("QuantizeLinear", self._add("Div", x, scales), one, zero), scales
        # QuantizeLinear takes scales along one axis, so all leading axes become one.
        rows, of_rows = self._reshape(x, (-1, width)), self._reshape(scales, (-1,))
        zeros = self._add("Expand", zero, self._add("Shape", of_rows))
        codes = self._add("QuantizeLinear", rows, of_rows, zeros, axis=0)
        return self._add("Reshape", codes, self._add("Shape", x)), scales

    def _reduce_rows(self, operator: str, x: str) -> str:
        if self._opset < _OPSET_OF_AXES_AS_INPUTS:
            return self._add(operator, x, axes=[-1])
        return self._add(operator, x, self._constant(np.array([-1], np.int64)))

    def _multiply_packed(self, x: str, name: str) -> str:
        """Writes the product with codes that stay packed in memory."""
        weight = self._weights[name]
        inputs, outputs = weight.codes.shape
        level = _FLOAT_ACTIVATIONS if weight.activation is None else _INT8_ACTIVATIONS
        operands = x, self._write_codes(name)[0], self._scales(name)
        return self._add_quantized(
            "MatMulNBits", weight, operands, K=inputs, N=outputs, accuracy_level=level
        )

    def _look_up(self, node: Node, views: Views) -> bool:
        """Writes a node that takes rows of a table; returns whether it is one."""
        if node.operator != "Gather" or node.attributes.get("axis") or node.inputs[0] not in views:
            return False
        name, has_inputs_first = views[node.inputs[0]]
        if has_inputs_first:  # a lookup takes rows of [outputs, inputs]
            return False
        weight = self._weights[name]
        codes, scales = self._write_codes(name)[0], self._scales(name)
        inputs = self._reshape(codes, (weight.codes.shape[1], -1)), node.inputs[1], scales
        rows = self._add_quantized(
            "GatherBlockQuantized", weight, inputs, gather_axis=0, quantize_axis=1
        )
        if weight.smoothing is not None:
            factors, is_rotated = split(weight.smoothing)
            rows = self._add("Mul", self._switch(rows, weight, is_rotated), self._constant(factors))
        self._add("Identity", self._cast(rows, weight.dtype, np.float32), name=node.outputs[0])
        return True

    def _dequantize(self, name: str) -> None:
        """Writes the nodes that make a weight in float, under its own name."""
        weight = self._weights[name]
        assert weight.layout is not None
        *stack, padded, outputs = weight.codes.shape
        numbers = self._reshape(self._unpack(name), (-1, padded))
        numbers = self._add("Mul", numbers, self._scale(name))
        numbers = self._reshape(numbers, (math.prod(stack), outputs, padded))
        if weight.smoothing is not None:
            by_matrix = jax.tree.map(lambda x: x.reshape(-1, 1, x.shape[-1]), weight.smoothing)
            factors, is_rotated = split(by_matrix)
            numbers = self._switch(numbers, weight, is_rotated)
            numbers = self._add("Mul", numbers, self._constant(factors))

        # Start, end and axis of Slice, which drops the padding from [stack, outputs, padded
        # inputs].
        bounds = (self._constant(np.array([x])) for x in (0, weight.layout.matrices[-2], 2))
        numbers = self._add("Slice", numbers, *bounds)
        axes = weight.layout.axes
        order = *axes.stack, *axes.outputs, *axes.inputs
        numbers = self._reshape(numbers, [weight.layout.shape[axis] for axis in order])
        numbers = self._add("Transpose", numbers, perm=np.argsort(order).tolist())
        numbers = self._cast(self._reshape(numbers, weight.shape), weight.dtype, np.float32)
        self._add("Identity", numbers, name=name)

    def _unpack(self, name: str) -> str:
        """Writes codes times steps in float, [outputs x groups, inputs of a group]."""
        (codes, steps), bits = self._write_codes(name), _count_bits(self._weights[name])
        numbers = self._add("Cast", self._reshape(codes, (-1, 1)), to=_FLOAT)
        if bits == 4:
            # A byte holds two codes, the earlier one in its low half.
            high = self._add("Floor", self._add("Div", numbers, self._constant(np.float32(16))))
            low = self._add("Sub", numbers, self._add("Mul", high, self._constant(np.float32(16))))
            numbers = self._add("Concat", low, high, axis=1)
        zero = self._constant(np.float32(2 ** (bits - 1)))
        signed = self._add("Sub", self._reshape(numbers, (-1, GROUP)), zero)
        return self._add("Mul", signed, self._add("Cast", self._reshape(steps, (-1, 1)), to=_FLOAT))

    def _scale(self, name: str) -> str:
        """Returns the scale of each output, [outputs, 1]."""
        return self._constant(np.asarray(self._weights[name].codes.scale).reshape(-1, 1))

    def _scales(self, name: str) -> str:
        """Writes steps times scale, [outputs, groups]."""
        steps = self._add("Cast", self._write_codes(name)[1], to=_FLOAT)
        return self._add("Mul", steps, self._scale(name))

    def _write_codes(self, name: str) -> tuple[str, str]:
        """Writes unsigned codes [outputs, groups, bytes of a group] and steps [outputs, groups]."""
        if name not in self._codes:
            quantized = self._weights[name].codes
            packed: Any = quantized.codes
            inputs = quantized.shape[-2]
            whole = np.asarray(packed.astype(jnp.int8)).swapaxes(-1, -2)  # code times step
            whole = whole.reshape(-1, inputs // GROUP, GROUP)
            steps = np.ones(whole.shape[:2], np.int8)
            if packed.steps is not None:
                steps = np.asarray(packed.unpack_steps()).swapaxes(-1, -2).reshape(whole.shape[:2])
            # The operators take unsigned codes around 2^(bits - 1), which is their default zero
            # point.
            codes = whole // steps[..., None].astype(np.int16) + 2 ** (packed.bits - 1)
            if packed.bits == 4:
                codes = codes[..., ::2] | codes[..., 1::2] << 4
            self._codes[name] = self._constant(codes.astype(np.uint8)), self._constant(steps)
        return self._codes[name]

    def _switch(self, x: str, weight: Stored, is_rotated: Any) -> str:
        """Writes a weight's rotation of `x`; with flags, only for the matrices that have one."""
        rotated = self._rotate(x, weight.rotation)
        if is_rotated is None:
            return rotated
        return self._add("Where", self._constant(np.asarray(is_rotated, bool)), rotated, x)

    def _rotate(self, x: str, size: int) -> str:
        """Writes the Hadamard transform of blocks; a large one as the Kronecker product of two."""
        if size == 1:
            return x
        inner = size if size < _MIN_FACTORED_ROTATION else _INNER_ROTATION
        rotated = self._add("MatMul", self._reshape(x, (-1, inner)), self._hadamard(inner))
        if inner < size:
            blocks = self._reshape(rotated, (-1, size // inner, inner))
            rotated = self._add("MatMul", self._hadamard(size // inner), blocks)
        return self._add("Reshape", rotated, self._add("Shape", x))

    def _hadamard(self, size: int) -> str:
        name = f"gossamer/hadamard_{size}"
        if name not in self._arrays:
            self._arrays[name] = np.asarray(rotate(jnp.eye(size), size), np.int8)
        return self._add("Cast", name, to=_FLOAT)

    def _reshape(self, x: str, shape: Any) -> str:
        return self._add("Reshape", x, self._constant(np.array(shape, np.int64)))

    def _cast(self, x: str, to: Any, of: Any) -> str:
        return (
            x
            if np.dtype(to) == np.dtype(of)
            else self._add("Cast", x, to=DTYPE_NUMBERS[np.dtype(to)])
        )

    def _constant(self, value: Any) -> str:
        """Returns the name of an array; equal ones share it."""
        array = np.asarray(value)
        key = array.dtype, array.shape, array.tobytes()
        name = self._constants.setdefault(key, f"gossamer/{len(self._constants)}")
        self._arrays[name] = array
        return name

    def _add(self, operator: str, *inputs: str, name: str = "", **attributes: Any) -> str:
        name = name or f"gossamer/value_{next(self._numbers)}"
        self._nodes.append(self._onnx.helper.make_node(operator, inputs, [name], **attributes))
        return name

    def _add_quantized(self, operator: str, weight: Stored, inputs: Any, **attributes: Any) -> str:
        attributes |= {"domain": _DOMAIN, "bits": _count_bits(weight), "block_size": GROUP}
        return self._add(operator, *inputs, **attributes)

    def _copy(self, node: Node, views: Views) -> Any:
        attributes = {
            name: self._attribute(x, views)
            for name, x in node.attributes.items()
            if not _is_empty(x)
        }
        return self._onnx.helper.make_node(node.operator, node.inputs, node.outputs, **attributes)

    def _attribute(self, value: Any, views: Views) -> Any:
        if isinstance(value, np.ndarray):
            return self._tensor(value, "")
        return self._write_branch(value, views) if isinstance(value, Graph) else value

    def _tensor(self, array: np.ndarray, name: str) -> Any:
        return self._onnx.numpy_helper.from_array(np.asarray(array), name)

    def _drop_unused(self, outputs: tuple[str, ...]) -> None:
        """Removes the nodes that only turned a weight for a product that now takes its codes."""
        used, kept = set(outputs), []
        for node in reversed(self._nodes):
            if used.intersection(node.output):
                kept.append(node)
                used |= _read_names(node)
        self._nodes = kept[::-1]

    def _used_names(self, outputs: tuple[str, ...]) -> set[str]:
        return set(outputs).union(*map(_read_names, self._nodes))


def _follow_views(graph: Graph, outer_views: Views) -> Views:
    """Adds the matrices that the nodes of a graph copy or transpose."""
    views = dict(outer_views)
    for node in graph.nodes:
        if node.operator in ("Identity", "Transpose") and node.inputs[0] in views:
            name, has_inputs_first = views[node.inputs[0]]
            turns = node.operator == "Transpose" and node.attributes.get("perm") != (0, 1)
            views[node.outputs[0]] = name, has_inputs_first != turns
    return views


def _count_bits(weight: Stored) -> int:
    """Returns the width in which a weight's codes are stored."""
    return 4 if weight.codes.bits <= 4 else 8


def _read_names(node: Any) -> set[str]:
    """Returns the names that a node of ONNX reads, in its branches too."""
    inner = (x for attribute in node.attribute for x in attribute.g.node)
    return set(node.input).union(*map(_read_names, inner))


def _is_empty(attribute: Any) -> bool:
    return type(attribute) is tuple and not attribute
