"""Every operator on random nodes: `from_onnx` gives ONNX Runtime's result, or a message."""

import re
import warnings
import zlib

import jax
import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import helper, numpy_helper

import gossamer
from gossamer.core.onnx_graphs import _interpreter, _masking
from gossamer.core.onnx_graphs._operators import signature

from .random_nodes import GENERATORS, Draw

# What we may say where ONNX Runtime has a result, even with 64 bits.
REFUSALS = "ConvTranspose with auto_pad=SAME|runtimes disagree on SAME"
# ONNX Runtime's refusals that leave the result undefined; others are of types that it lacks.
BAD_VALUES = (
    "out of (data )?(bounds|range)|invalid ind|by zero|sequence_lens|k argument|Cannot split"
)
# A sum of up to a hundred terms near 1 is off by as many roundings; ONNX Runtime's exponentials
# and hyperbolic tangents are approximations of about 1e-6, also in float64.
TOLERANCES = {2: 1e-2, 4: 3e-5, 8: 1e-6}  # by the bytes of a float


def write_model(path, operator, case, draw):
    """Writes a case, with some of its arrays as constants; returns the others."""
    operator = "SplitToSequence" if operator == "SequenceAt" else operator
    names = ["" if x is None else f"x{i}" for i, x in enumerate(case.inputs)]
    while not names[-1]:
        names.pop()
    results = [f"y{i}" for i in range(case.num_outputs)]
    nodes = [helper.make_node(operator, names, results, **case.attributes), *case.after]
    function = _interpreter.OPERATORS.get(operator)
    static = signature.static_positions(function) if function else []
    feed, constants = {}, []
    for i, (name, x) in enumerate(zip(names, case.inputs, strict=False)):
        if name and (i in static or draw.integer(0, 3) == 0):
            constants.append(numpy_helper.from_array(x, name))
        elif name:
            feed[name] = x
    inputs = [
        helper.make_tensor_value_info(name, helper.np_dtype_to_tensor_dtype(x.dtype), x.shape)
        for name, x in feed.items()
    ]
    outputs = [*map(helper.make_empty_tensor_value_info, nodes[-1].output)]
    graph = helper.make_graph(nodes, "case", inputs, outputs, constants)
    opsets = [helper.make_opsetid("", case.opset)]
    onnx.save(helper.make_model(graph, opset_imports=opsets, ir_version=10), path)
    return feed


def run_in_onnx_runtime(path, feed):
    """Its outputs, or its message."""
    options = onnxruntime.SessionOptions()
    options.log_severity_level, options.intra_op_num_threads = 4, 1
    options.graph_optimization_level = onnxruntime.GraphOptimizationLevel.ORT_DISABLE_ALL
    try:
        return onnxruntime.InferenceSession(path, options).run(None, feed)
    except Exception as error:  # Its errors have no common class.
        return str(error)


def run_in_gossamer(path, feed):
    """Our compiled outputs, or our message."""
    try:
        with warnings.catch_warnings(action="error"):
            apply, params = gossamer.from_onnx(path)
            apply.check_inputs(params, feed)
            outputs = jax.device_get(jax.jit(apply)(params, feed))
    except (ValueError, UserWarning) as error:
        return str(error)
    return [outputs[x] for x in apply.graph.outputs] if isinstance(outputs, dict) else [outputs]


def compare(operator, seed, path):
    """Checks one random node; returns whether both gave numbers."""
    draw = Draw([seed, zlib.crc32(operator.encode())])
    case = GENERATORS[operator](draw)
    feed = write_model(path, operator, case, draw)
    label = f"{operator}, seed {seed}: {case.attributes}, {case.inputs}"
    wanted = run_in_onnx_runtime(path, feed)
    if isinstance(wanted, str) and not re.search(BAD_VALUES, wanted, re.IGNORECASE):
        return False
    found = run_in_gossamer(path, feed)
    has_all_bits = isinstance(found, str) and "JAX_ENABLE_X64" in found
    if has_all_bits:
        with jax.enable_x64(True):
            found = run_in_gossamer(path, feed)
        assert not (isinstance(found, str) and "JAX_ENABLE_X64" in found), label
    if isinstance(wanted, str):
        assert isinstance(found, str), f"{wanted}\n{label}"
        return False
    if isinstance(found, str):
        assert re.search(REFUSALS, found), f"{found}\n{label}"
        return False
    for ours, theirs in zip(found, wanted, strict=True):
        dtype = theirs.dtype if has_all_bits else jax.dtypes.canonicalize_dtype(theirs.dtype)
        assert (ours.shape, ours.dtype) == (theirs.shape, dtype), label
        if dtype.kind == "f":
            floats = [x.itemsize for x in case.inputs if x is not None and x.dtype.kind == "f"]
            tolerance = TOLERANCES[min([dtype.itemsize, *floats])]
            np.testing.assert_allclose(ours, theirs, tolerance, tolerance, err_msg=label)
        else:
            np.testing.assert_array_equal(ours, theirs, err_msg=label)
    return True


def test_every_operator_has_a_generator():
    # The masked softmax is ours; `function_test` compares the nodes that it stands for.
    assert set(GENERATORS) == {*_interpreter.OPERATORS, "If"} - {_masking.MASKED_SOFTMAX}


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize("operator", ["Gather", "GRU", "If", "LSTM", "Mul", "Resize"])
def test_a_few_random_nodes(operator, tmp_path):
    assert sum(compare(operator, seed, tmp_path / "node.onnx") for seed in range(4))


@pytest.mark.release
@pytest.mark.parametrize("operator", sorted(GENERATORS))
def test_many_random_nodes(operator, tmp_path):
    seeds = range(200 if operator == "Resize" else 30)
    num_compared = sum(compare(operator, seed, tmp_path / "node.onnx") for seed in seeds)
    assert num_compared >= len(seeds) / 4  # or the generator makes little but refusals
