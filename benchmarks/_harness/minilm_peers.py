"""MiniLM in ONNX Runtime, as functions from tokens to states."""

import importlib.util
import logging
import tempfile
from collections.abc import Callable
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
from onnxruntime.quantization import quantize_dynamic
from onnxruntime.transformers.optimizer import optimize_model

from gossamer.core import hub

ONNX_NAME, ONNX_REVISION = "Xenova/all-MiniLM-L6-v2", "751bff37182d3f1213fa05d7196b954e230abad9"
HEADS, HEAD = 12, 32


def load_peers() -> tuple[dict[str, Callable[..., np.ndarray]], Callable[..., np.ndarray]]:
    """ONNX Runtime's networks in int8 by name, and the one in float32."""
    exact, published = (
        hub.download(ONNX_NAME, f"onnx/{name}.onnx", revision=ONNX_REVISION)
        for name in ("model", "model_quantized")
    )
    peers = {"int8, published": load(published)}
    if importlib.util.find_spec("sympy") is None:
        print("Without the package sympy, ONNX Runtime cannot fuse the graph; install it.")
        return peers, load(exact)
    logging.disable(logging.WARNING)  # the quantizer names each tensor that it leaves in float
    fused = optimize_model(str(exact), "bert", HEADS, HEADS * HEAD, opt_level=0).model
    fused.opset_import.append(onnx.helper.make_opsetid("com.microsoft", 1))  # of fused operators
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "fused.onnx"
        quantize_dynamic(fused, path, extra_options={"DefaultTensorType": onnx.TensorProto.FLOAT})
        peers["int8, fused"] = load(path)
    return peers, load(exact)


def load(path: Path) -> Callable[..., np.ndarray]:
    """An ONNX file as a function of tokens, on one thread."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(path, options)

    def run(tokens: np.ndarray) -> np.ndarray:
        ids = tokens.astype(np.int64)
        inputs = {"input_ids": ids, "attention_mask": np.sign(ids), "token_type_ids": 0 * ids}
        return np.asarray(session.run(None, inputs)[0])

    return run


def cosine_distance(states: np.ndarray, expected: np.ndarray) -> float:
    """The mean of 1 - cosine between embeddings, which are the means of states over time."""
    pooled, exact = (np.mean(x, axis=1) for x in (states, expected))
    lengths = np.linalg.norm(pooled, axis=-1) * np.linalg.norm(exact, axis=-1)
    return float(1 - np.mean(np.sum(pooled * exact, axis=-1) / lengths))
