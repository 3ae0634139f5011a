"""Compares quantized Transformer matmul speed with XLA float32 and ONNX Runtime on one core.

    taskset -c 0 python benchmarks/quantization/transformer_products.py

The seven matrices of each of 30 layers of SmolLM2-135M, so that weights come from memory, times 1,
128 and 1,500 rows of floats; of the last, three layers.  Every contender rounds these rows itself,
if it does.  Prints thousands of millions of multiplications a second, medians of turns.
"""

import argparse
import functools
import statistics
from collections.abc import Callable
from typing import Any

import gossamer.benchmarks._harness  # noqa: F401, which switches ONNX Runtime's telemetry off

# isort: split
import jax
import numpy as np
import onnxruntime

from gossamer.benchmarks._harness.turns import alternate
from gossamer.core.quantization import (
    CHANNEL,
    Policy,
    deployed,
    groups,
    max_abs,
    quantize,
    quantize_pretrained,
)
from gossamer.speech.recognizers.deployment.graph import CONTRIB, Graph

SHAPES = [(576, 576)] * 2 + [(576, 192)] * 2 + [(576, 1536)] * 2 + [(1536, 576)]
LAYERS = {1: 30, 128: 30, 1500: 3}  # by rows
RANDOM = np.random.default_rng(0)
Inputs = dict[str, np.ndarray]  # by their width


def main() -> None:
    parser = argparse.ArgumentParser(description="The products of a Transformer.")
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    layer = [RANDOM.normal(size=shape).astype(np.float32) for shape in SHAPES]
    sample = [draw(64), draw(64)]
    pretrained = functools.partial(
        quantize_pretrained, multiply, layer, sample, show_progress=False
    )
    weights = ((".*", max_abs(4, groups(32))),)
    by_row = Policy(weights, ((".*", max_abs(8, CHANNEL)),))
    ours = {
        "XLA, float32": layer,
        "ours, the one call": pretrained(logits=False).params,
        "ours, the one call, 8 bits": pretrained(weight_bits=8, logits=False).params,
        "ours, groups(32), rows of 8 bits": quantize(multiply, by_row).deploy(layer, {}, sample[0]),
        "ours, groups(32), floats": quantize(multiply, Policy(weights)).deploy(
            layer, {}, sample[0]
        ),
    }
    rates: dict[str, list[float]] = {}
    for rows, layers in LAYERS.items():
        x = draw(rows)
        contenders = {name: in_jax(params * layers, x) for name, params in ours.items()}
        contenders |= {f"ONNX Runtime, {bits} bits": in_onnx(bits, layers, x) for bits in (4, 8)}
        number = rows * layers * sum(weight.size for weight in layer)
        for name, seconds in alternate(contenders, options.turns).items():
            rates.setdefault(name, []).append(number / statistics.median(seconds) / 1e9)
    print(f"{'rows':36}" + "".join(f"{rows:8}" for rows in LAYERS))
    for name, rates_by_rows in rates.items():
        print(f"{name:36}" + "".join(f"{rate:8.1f}" for rate in rates_by_rows))


def draw(rows: int) -> Inputs:
    return {str(size): RANDOM.normal(size=(rows, size)).astype(np.float32) for size in (576, 1536)}


def multiply(weights: list[jax.Array], x: Inputs) -> list[Any]:
    return [x[str(len(weight))] @ weight for weight in weights]


def in_jax(weights: list[Any], x: Inputs) -> Callable[[], Any]:
    copies = jax.tree.map(jax.numpy.array, (weights, x))
    return functools.partial(jax.jit(deployed(multiply)), *copies)


def in_onnx(bits: int, layers: int, x: Inputs) -> Callable[[], Any]:
    """MatMulNBits with blocks of 32 and integer products, or DynamicQuantizeMatMul."""
    graph = Graph("products")
    names = {size: graph.input(size, ["rows", int(size)], np.float32) for size in x}
    for number, (inputs, outputs) in enumerate(SHAPES * layers):
        if bits == 4:
            codes = RANDOM.integers(0, 256, (outputs, inputs // 32, 16), np.uint8)
            scales = RANDOM.uniform(0.1, 0.2, outputs * inputs // 32).astype(np.float32)
            kind = "MatMulNBits"
            how = {"K": inputs, "N": outputs, "bits": 4, "block_size": 32, "accuracy_level": 4}
        else:  # of 7 bits, or its sums of pairs would saturate without VNNI
            codes = RANDOM.integers(-63, 64, (inputs, outputs), np.int8)
            scales = RANDOM.uniform(0.1, 0.2, outputs).astype(np.float32)
            kind, how = "DynamicQuantizeMatMul", {}
        constants = graph.constant(codes), graph.constant(scales)
        result = graph.add(kind, names[str(inputs)], *constants, domain=CONTRIB, **how)
        graph.output(f"y{number}", result, ["rows", outputs])
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    options.log_severity_level = 3
    session = onnxruntime.InferenceSession(graph.to_model().SerializeToString(), options)
    return functools.partial(session.run, None, x)


if __name__ == "__main__":
    main()
