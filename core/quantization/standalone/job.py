"""The work of ``gossamer quantize``: from a model and its samples to a file, and its figures."""

import importlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ...files import whole_file
from ...guards import outside
from ...models.onnx_files import OWN_GRAPHS
from ..files import onnx_file
from ..pretrained import _divergence
from ..pretrained.network import deployed
from ..pretrained.post_training import quantize_pretrained, split_batches
from . import _samples, _sources
from ._sources import Source
from ._texts import Batch
from .model import StandaloneModel

_SUFFIXES = ".safetensors", ".onnx"
_ROUNDS = 5  # of timing, of which the fastest counts


def quantize_model(
    name: str,
    samples: Path,
    output: Path,
    *,
    logits: bool | None = None,
    nbits: bool = False,
    **options: Any,
) -> list[str]:
    """Quantizes a model and writes it; returns lines on its size, its divergence and its speed.

    Args:
        name: an ONNX file, or a model of the hub or its folder.
        samples: texts, a folder of images, or an .npz file of arrays by input name.
        output: a .safetensors file for `load_pretrained`, or an .onnx file for ONNX Runtime.
        logits: see `quantize_pretrained`; by default, whether the model or its outputs say so.
        nbits: whether the products of an .onnx file are MatMulNBits.
        **options: of `quantize_pretrained`.
    """
    _check_output(name, output)
    source = _sources.open_source(name)
    batches = _samples.read_batches(samples, source)
    (apply, params), head = source.network, source.head
    if logits is None:
        logits = head.has_logits if head else "logits" in apply.graph.outputs

    def answer(params: Any, batch: Batch) -> Any:
        outputs = apply(params, batch)
        return head.answer(outputs, batch) if head else outputs

    try:
        jax.eval_shape(answer, params, batches[0])
    except ValueError as error:
        raise ValueError(f"{samples}: {error}") from error
    small = quantize_pretrained(answer, params, batches, logits=logits, **options)
    held_out = [batch for (batch,) in split_batches(batches)[1]]

    if output.suffix.lower() == ".onnx":
        onnx_file.write(output, source.path, small.params, nbits=nbits)
        where = "ONNX Runtime"
        exact, rounded = _in_onnx_runtime(source.path, source), _in_onnx_runtime(output, source)
        divergence = np.mean([_compare(exact(x), rounded(x), logits) for x in held_out])
    else:
        StandaloneModel(apply, small.params, small.report, source.reader, head).save(output)
        where, divergence = "gossamer", small.report.divergence
        exact = _in_jax(answer, jax.device_put(params))
        rounded = _in_jax(deployed(answer), small.params)
    seconds = _time((exact, rounded), held_out[0])

    size, float_size = output.stat().st_size, small.report.float_bytes
    shape = " x ".join(map(str, next(iter(held_out[0].values())).shape))
    return [
        f"{output}: {size / 1e6:,.1f} MB; in float {float_size / 1e6:,.1f} MB",
        f"divergence from float on held-out samples: {divergence:.3g} "
        + ("nats" if small.report.logits else "of the mean square"),
        f"a batch of {shape} takes {1e3 * seconds[1]:,.1f} ms in {where}; "
        f"in float {1e3 * seconds[0]:,.1f} ms",
    ]


def _check_output(name: str, output: Path) -> None:
    """Refuses before long work what would fail after it."""
    if output.suffix.lower() not in _SUFFIXES:
        raise ValueError(f"{output}: `--output` must end in {' or '.join(_SUFFIXES)}.")
    whole_file.check_folder(output)
    model = Path(name).resolve()
    own = [model, *(model / x for x in (*OWN_GRAPHS, "model.safetensors"))]
    if output.resolve() in [path.resolve() for path in own]:
        raise ValueError(f"{output}: is a file of the model itself; give another `--output`.")
    if output.suffix.lower() == ".onnx":
        _import_onnx_runtime()


def _in_jax(function: Callable[..., Any], params: Any) -> Callable[[Batch], Any]:
    compiled = jax.jit(function)
    return lambda batch: jax.block_until_ready(compiled(params, batch))


def _in_onnx_runtime(path: Path, source: Source) -> Callable[[Batch], Any]:
    runtime, graph = _import_onnx_runtime(), source.network.apply.graph
    settings = runtime.SessionOptions()
    settings.log_severity_level = 4  # Errors are raised, too.
    try:
        session = runtime.InferenceSession(path, settings, ["CPUExecutionProvider"])
    except Exception as error:  # Its classes have no common base.
        reason = str(error).partition("\n")[0]
        raise ValueError(f"{path}: ONNX Runtime cannot run it ({reason:.200}).") from error

    def run(batch: Batch) -> Any:
        inputs = {x.name: batch[x.name].astype(x.dtype) for x in graph.inputs}
        outputs = dict(zip(graph.outputs, session.run(graph.outputs, inputs), strict=True))
        return source.head.answer(outputs, batch) if source.head else outputs

    return run


def _compare(exact: Any, rounded: Any, logits: bool) -> float:
    exact, rounded = (_divergence.compared(x, logits=logits) for x in (exact, rounded))
    return float(_divergence.divergence(exact, rounded, logits=logits))


def _time(functions: Sequence[Callable[[Batch], Any]], batch: Batch) -> np.ndarray:
    """The seconds of each function, by turns; the first round compiles."""
    seconds = np.zeros((_ROUNDS + 1, len(functions)))
    for row in seconds:
        for i, function in enumerate(functions):
            start = time.perf_counter()
            function(batch)
            row[i] = time.perf_counter() - start
    return seconds.min(0)


def _import_onnx_runtime() -> Any:
    outside.switch_off_reports()
    try:
        return importlib.import_module("onnxruntime")
    except ImportError as error:
        raise ValueError(
            "an ONNX file needs onnxruntime: pip install '.[export]' in a checkout of gossamer."
        ) from error
