"""Every operator against the node tests of ONNX itself."""

import collections
import functools
import re
import warnings

import jax
import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import numpy_helper

from gossamer.core.onnx_graphs import _interpreter, _reading

pytestmark = pytest.mark.slow  # to make the cases takes a while

WITHOUT_CASES = {"SequenceAt", "gossamer.MaskedSoftmax"}  # see `function_test`
REFUSALS = "operators are not supported|array of ordinary numbers|in training mode"
# Its right answer counts elements beyond the padding; ONNX Runtime's, which we take, does not.
DISPUTED = "test_averagepool_3d_dilations_large_count_include_pad_is_1_ceil_mode_is_True"


@functools.cache
def collect_cases():
    """ONNX's cases by the operator of their last node, without those that spell out a function."""
    from onnx.backend.test.case.node import collect_testcases

    with warnings.catch_warnings(action="ignore"), np.errstate(all="ignore"):
        cases = collect_testcases(None)
    by_operator = collections.defaultdict(list)
    for case in cases:
        if "_expanded" not in case.name:
            by_operator[case.model.graph.node[-1].op_type].append(case)
    return by_operator


def as_array(value):
    return numpy_helper.to_array(value) if isinstance(value, onnx.TensorProto) else value


def run_in_onnx_runtime(case):
    (node,), ((x,), _) = case.model.graph.node, case.data_sets[0]
    opsets = [onnx.helper.make_opsetid("", 19)]
    model = onnx.helper.make_model(case.model.graph, opset_imports=opsets, ir_version=9)
    return onnxruntime.InferenceSession(model.SerializeToString()).run(None, {node.input[0]: x})


def compare(case, path, *, are_known):
    """Runs a case with its inputs traced, or as constants; those that decide shapes always are."""
    onnx.save(case.model, path)
    graph = _reading.read_graph(path)
    _interpreter.check(graph)
    inputs, expected = case.data_sets[0]
    if case.name == DISPUTED:
        expected = run_in_onnx_runtime(case)
    given = {x.name: np.asarray(as_array(y)) for x, y in zip(graph.inputs, inputs, strict=True)}
    static = set(given) if are_known else _interpreter.find_static_names(graph)
    known = {name: x for name, x in given.items() if name in static}
    traced = {name: x for name, x in given.items() if name not in static}
    outputs = jax.jit(lambda traced: _interpreter.run(graph, known | traced))(traced)
    expected = [as_array(x) for x in expected]
    for found, right in zip(jax.tree.leaves(outputs), jax.tree.leaves(expected), strict=True):
        assert (found.shape, found.dtype) == (right.shape, right.dtype), case.name
        # ONNX's own tolerance; for types of 16 bits, four of their last digits.
        rtol = (
            case.rtol if right.itemsize > 2 else 4 * 2.0 ** (-7 if right.dtype.kind == "V" else -10)
        )
        found, right = np.asarray(found, np.float64), np.asarray(right, np.float64)
        np.testing.assert_allclose(found, right, rtol, max(case.atol, 1e-6), err_msg=case.name)


@pytest.mark.release
@pytest.mark.parametrize("operator", sorted({*_interpreter.OPERATORS, "If"} - WITHOUT_CASES))
def test_operator_gives_what_onnx_says_or_is_refused(operator, tmp_path, float64, monkeypatch):
    monkeypatch.setattr(_reading, "OLDEST_OPSET", 1)  # A case has the opset of its operator.
    num_compared = 0
    for case in collect_cases()[operator]:
        try:
            compare(case, tmp_path / "case.onnx", are_known=False)
        except ValueError as error:
            if not re.search(REFUSALS, str(error)):
                raise
            continue
        compare(case, tmp_path / "case.onnx", are_known=True)
        num_compared += 1
    assert num_compared
