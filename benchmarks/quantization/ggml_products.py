"""Times small-batch 4-bit matmuls in ggml (llama.cpp) on one core, to compare to `onnx_products`.

    git clone https://github.com/ggml-org/llama.cpp
    cmake -S llama.cpp -B build -DBUILD_SHARED_LIBS=ON  # for the processor that is here
    cmake --build build --target ggml-cpu
    taskset -c 0 python benchmarks/quantization/ggml_products.py build/bin

Weights and rows as in `onnx_products.py`, whose other numbers stand beside these.  The weight is of
the kind Q4_0, a scale for each 32 inputs, in the order that ggml itself prefers on this processor.
Prints thousands of millions of multiplications a second.
"""

import argparse
import ctypes
from ctypes import c_bool, c_int, c_int64, c_size_t, c_void_p
from pathlib import Path
from typing import Any

import numpy as np
from onnx_products import ROWS, SIZES

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.turns import timed

FLOAT, Q4_0 = 0, 2  # `ggml_type`
BLOCK = np.dtype([("scale", np.float16), ("codes", np.uint8, 16)])  # of 32 inputs


class Parameters(ctypes.Structure):
    """`ggml_init_params`."""

    _fields_ = (("size", c_size_t), ("buffer", c_void_p), ("no_alloc", c_bool))


def main():
    parser = argparse.ArgumentParser(description="4-bit products in ggml.")
    parser.add_argument("folder", type=Path, help="where libggml-cpu.so is")
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    ggml = load(options.folder)
    backend = ggml.ggml_backend_cpu_init()
    ggml.ggml_backend_cpu_set_n_threads(backend, 1)

    for inputs, outputs, copies in SIZES:
        weights = make_weights(ggml, inputs, outputs, copies)
        print(f"{inputs} x {outputs}")
        for rows in ROWS:
            graph = build(ggml, backend, weights, inputs, rows)
            seconds = timed(lambda: ggml.ggml_backend_graph_compute(backend, graph), options.rounds)  # noqa: B023
            number = copies * rows * inputs * outputs
            print(f"{rows:2} rows{number / seconds / 1e9:8.1f}", flush=True)


def make_weights(ggml: Any, inputs: int, outputs: int, copies: int) -> list[int]:
    """Random ones, in the order that ggml prefers."""
    memory = ggml.ggml_init(Parameters(1 << 20, None, True))
    weights = [ggml.ggml_new_tensor_2d(memory, Q4_0, inputs, outputs) for _ in range(copies)]
    ggml.ggml_backend_alloc_ctx_tensors_from_buft(memory, preferred_buffer(ggml))
    blocks = np.empty(inputs * outputs // 32, BLOCK)
    blocks["scale"] = 0.01
    blocks["codes"] = np.random.default_rng(0).integers(0, 256, blocks["codes"].shape)
    for weight in weights:
        ggml.ggml_backend_tensor_set(weight, blocks.ctypes.data, 0, blocks.nbytes)
    return weights


def build(ggml: Any, backend: int, weights: list[int], inputs: int, rows: int) -> int:
    """The products of all weights with the same rows, as a graph."""
    memory = ggml.ggml_init(Parameters(1 << 20, None, True))
    x = ggml.ggml_new_tensor_2d(memory, FLOAT, inputs, rows)
    graph = ggml.ggml_new_graph(memory)
    for weight in weights:
        ggml.ggml_build_forward_expand(graph, ggml.ggml_mul_mat(memory, weight, x))
    ggml.ggml_backend_alloc_ctx_tensors(memory, backend)
    numbers = np.random.default_rng(1).normal(size=(rows, inputs)).astype(np.float32)
    ggml.ggml_backend_tensor_set(x, numbers.ctypes.data, 0, numbers.nbytes)
    return graph


def load(folder: Path) -> Any:
    """The functions of ggml, which return pointers unless told otherwise."""
    if not (folder / "libggml-cpu.so").exists():
        raise ValueError(f"{folder} has no libggml-cpu.so; build it as the head of this file says.")
    base, cpu = (
        ctypes.CDLL(str(folder / f"libggml-{part}.so"), ctypes.RTLD_GLOBAL)
        for part in ("base", "cpu")
    )
    if not cpu.ggml_cpu_has_avx2() and not cpu.ggml_cpu_has_neon():
        raise ValueError("This ggml is for any processor; build it as the head of this file says.")

    class Functions:
        def __getattr__(self, name: str) -> Any:
            function = getattr(cpu if "_cpu_" in name else base, name)
            function.restype = c_void_p
            function.argtypes = ARGUMENTS[name]
            return function

    return Functions()


def preferred_buffer(ggml: Any) -> int:
    """The kind of memory in which ggml puts weights into an order of its own."""
    registry = ggml.ggml_backend_cpu_reg()
    address = ggml.ggml_backend_reg_get_proc_address(registry, b"ggml_backend_dev_get_extra_bufts")
    find = ctypes.CFUNCTYPE(ctypes.POINTER(c_void_p), c_void_p)(address)
    if first := find(ggml.ggml_backend_reg_dev_get(registry, 0))[0]:
        return first
    raise ValueError(
        "This ggml was built for any processor; build it as the head of this file says."
    )


ARGUMENTS = {
    "ggml_init": [Parameters],
    "ggml_new_tensor_2d": [c_void_p, c_int, c_int64, c_int64],
    "ggml_mul_mat": [c_void_p] * 3,
    "ggml_new_graph": [c_void_p],
    "ggml_build_forward_expand": [c_void_p] * 2,
    "ggml_backend_cpu_init": [],
    "ggml_backend_cpu_reg": [],
    "ggml_backend_cpu_set_n_threads": [c_void_p, c_int],
    "ggml_backend_alloc_ctx_tensors": [c_void_p] * 2,
    "ggml_backend_alloc_ctx_tensors_from_buft": [c_void_p] * 2,
    "ggml_backend_tensor_set": [c_void_p, c_void_p, c_size_t, c_size_t],
    "ggml_backend_graph_compute": [c_void_p] * 2,
    "ggml_backend_reg_dev_get": [c_void_p, c_size_t],
    "ggml_backend_reg_get_proc_address": [c_void_p, ctypes.c_char_p],
}


if __name__ == "__main__":
    plain_errors.run(main)
