"""ONNX Runtime's own quantizers, each with the settings that give it the least error or time."""

import contextlib
import logging
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import onnx
import onnxruntime
import scipy.linalg
from onnxruntime import quantization
from onnxruntime.quantization import matmul_nbits_quantizer as nbits
from onnxruntime.transformers.optimizer import optimize_model

Feed = dict[str, np.ndarray]

FOUR_BITS = "RTN", "HQQ", "GPTQ"  # Its k-quant is slow, and on MiniLM and E5 worse than RTN.
_BLOCK = 32  # inputs that share a scale, as in gossamer; the default, 128, has more error
_INT8_ACTIVATIONS = 4  # the `accuracy_level` that gossamer's files have, too


def open_session(path: Path, threads: int = 0) -> onnxruntime.InferenceSession:
    """A file, to be run on a number of threads; 0 for all."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads, options.log_severity_level = threads, 3
    options.add_session_config_entry("session.intra_op.allow_spinning", "0")
    return onnxruntime.InferenceSession(path, options)


def as_feed(batch: Feed) -> Feed:
    """A batch with the integers of 64 bits that graphs take."""
    return {name: x.astype(np.int64) if x.dtype.kind == "i" else x for name, x in batch.items()}


def write_four_bits(exact: Path, path: Path, method: str, feeds: Sequence[Feed]) -> None:
    """Matrices by one of `FOUR_BITS`, and tables by RTN, the only method that takes them."""
    logging.disable(logging.WARNING)  # Its quantizers name every node.
    matrices = {
        "RTN": nbits.DefaultWeightOnlyQuantConfig(_BLOCK, accuracy_level=_INT8_ACTIVATIONS),
        "HQQ": nbits.HQQWeightOnlyQuantConfig(_BLOCK),
        "GPTQ": nbits.GPTQWeightOnlyQuantConfig(_join(feeds), block_size=_BLOCK),
    }[method]
    tables = nbits.DefaultWeightOnlyQuantConfig(_BLOCK, op_types_to_quantize=("Gather",))
    model = onnx.load(exact)
    for config in matrices, tables:
        quantizer: Any = nbits.MatMulNBitsQuantizer(
            model, block_size=_BLOCK, accuracy_level=_INT8_ACTIVATIONS, algo_config=config
        )
        with (
            mock.patch.object(onnxruntime, "InferenceSession", _RememberingSession),
            mock.patch.object(np.linalg, "cholesky", _transposed_cholesky),
            contextlib.redirect_stdout(sys.stderr),
        ):
            quantizer.process()
        model = quantizer.model.model
    _save(model, path)


def write_static(exact: Path, path: Path, bits: int, feeds: Sequence[Feed]) -> None:
    """Calibrated bytes as activations, its only way to quantize convolutions."""
    logging.disable(logging.WARNING)
    types = quantization.QuantType
    quantization.quantize_static(
        onnx.version_converter.convert_version(onnx.load(exact), 21),  # the first with 4 bits
        path,
        _Reader(feeds),
        per_channel=True,
        reduce_range=bits == 8,  # Without VNNI, sums of full bytes saturate.
        activation_type=types.QUInt8,
        weight_type=types.QInt8 if bits == 8 else types.QInt4,
    )
    _save(onnx.load(path), path)


def write_dynamic(exact: Path, path: Path, *, fuses: bool) -> None:
    """Int8 as it advises for Transformers, after its optimizer for them if it `fuses`."""
    logging.disable(logging.WARNING)
    model = onnx.load(exact)
    if fuses:
        model = optimize_model(model, "bert", opt_level=0).model
        if all(x.domain != "com.microsoft" for x in model.opset_import):
            model.opset_import.append(onnx.helper.make_opsetid("com.microsoft", 1))
    del model.graph.value_info[:]  # Its quantizer transposes weights, but not their noted shapes.
    quantization.quantize_dynamic(
        model,
        path,
        op_types_to_quantize=["MatMul", "Attention", "Gather", "EmbedLayerNormalization"],
        per_channel=True,
        reduce_range=True,
        extra_options={"DefaultTensorType": onnx.TensorProto.FLOAT},
    )
    _save(onnx.load(path), path)


def _save(model: onnx.ModelProto, path: Path) -> None:
    """Writes a model without the notes of its exporter, which would count in its size."""
    for node in model.graph.node:
        del node.metadata_props[:]
    onnx.save(model, path)


def _transposed_cholesky(matrix: np.ndarray) -> np.ndarray:
    """Mends the GPTQ of release 1.32, which reads the zeros of its factor and so equals RTN."""
    return scipy.linalg.cholesky(matrix, lower=True).T


def _join(feeds: Sequence[Feed]) -> Any:
    """One batch for each shape, since GPTQ's time grows with the number of batches."""
    by_shape: dict[Any, list[Feed]] = {}
    for feed in feeds:
        by_shape.setdefault(next(iter(feed.values())).shape[1:], []).append(feed)
    return [
        {name: np.concatenate([feed[name] for feed in group]) for name in group[0]}
        for group in by_shape.values()
    ]


class _RememberingSession(onnxruntime.InferenceSession):
    """Runs each batch once; GPTQ would run it again for the input of every matrix."""

    def __init__(self, *arguments: Any, **options: Any):
        super().__init__(*arguments, **options)
        self._values: dict[int, Feed] = {}

    def run(self, output_names: Any, input_feed: Any, run_options: Any = None) -> Any:
        if id(input_feed) not in self._values:
            names = [output.name for output in self.get_outputs()]
            values: Any = super().run(names, input_feed, run_options)
            self._values[id(input_feed)] = dict(zip(names, values, strict=True))
        return [self._values[id(input_feed)][name] for name in output_names]


class _Reader(quantization.CalibrationDataReader):
    def __init__(self, feeds: Sequence[Feed]):
        self._feeds = iter(feeds)

    def get_next(self) -> Any:
        return next(self._feeds, None)
