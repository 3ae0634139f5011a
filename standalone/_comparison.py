"""Runs a quantized network beside the float one, and says when it is no good replacement."""

import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from ..core.guards import extras, outside
from ..core.guards.resources import count_cores
from ..core.quantization.pretrained import _divergence
from ._sources import Source
from ._texts import Batch

Run = Callable[[Batch], Any]

ONNX_RUNTIME = "ONNX Runtime"
_ROUNDS = 5  # of timing, of which the fastest counts
_SLOWER = 1.1  # A smaller ratio of two times may be noise.
# Three times the most of the ten models of the hub that keep their scores within a point, in
# docs/experiments/quantization.md.
_FAR_NATS, _FAR_SHARE = 0.05, 0.1


class Figures(NamedTuple):
    """How a quantized network compares with the float one, on held-out samples."""

    divergence: float
    in_nats: bool  # else a share of the mean square
    seconds: float  # for one batch
    runtime: str
    float_seconds: float
    float_runtime: str


def find_warnings(figures: Figures, *, weight_bits: int, activation_bits: int) -> list[str]:
    """Says, with a remedy, whether the result is far from float or slower."""
    warnings = []
    if not figures.divergence <= (_FAR_NATS if figures.in_nats else _FAR_SHARE):  # true of NaN too
        remedy = "exclude sensitive weights from quantization with `--keep`, or use the float model"
        if weight_bits < 8:
            remedy = "try `--bits 8`, or more calibration samples"
        elif activation_bits < 32:
            remedy = "try `--activation-bits 32`"
        warnings.append(
            "the quantized model's outputs are far from the float model's, so its predictions may "
            f"differ; {remedy}."
        )
    if (ratio := figures.seconds / figures.float_seconds) > _SLOWER:
        remedy = "keep the float model, unless file size matters more than speed"
        if figures.runtime == ONNX_RUNTIME:
            remedy = f"try an `--output` that ends in .safetensors, or {remedy}"
        elif activation_bits == 32:
            remedy = f"try `--activation-bits 8`, or {remedy}"
        warnings.append(
            f"the quantized model takes {ratio:.1f} times as long as the float model in "
            f"{figures.float_runtime}; {remedy}."
        )
    return warnings


def in_jax(function: Callable[..., Any], params: Any) -> Run:
    """Compiles a function, which then waits for its results."""
    compiled = jax.jit(function)
    return lambda batch: jax.block_until_ready(compiled(params, batch))


def in_onnx_runtime(path: Path, source: Source) -> Run:
    """Opens a file that has the inputs and outputs of `source`; runs give the graph's outputs."""
    runtime, graph = import_onnx_runtime(), source.network.apply.graph
    settings = runtime.SessionOptions()
    settings.log_severity_level = 4  # Errors are raised, too.
    # Its threads would else spin on after a run, and take the cores from whatever is timed next.
    settings.add_session_config_entry("session.force_spinning_stop", "1")
    if count_cores() != os.cpu_count():
        settings.intra_op_num_threads = count_cores()  # as many as our kernels use

    def attempt(function: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return function(*arguments)
        except Exception as error:  # Its classes have no common base.
            reason = str(error).partition("\n")[0]
            raise ValueError(
                f"{path}: ONNX Runtime cannot run this model ({reason:.200})."
            ) from error

    session = attempt(runtime.InferenceSession, path, settings, ["CPUExecutionProvider"])

    def run(batch: Batch) -> Any:
        inputs = {x.name: np.asarray(batch[x.name], x.dtype) for x in graph.inputs}
        return dict(zip(graph.outputs, attempt(session.run, graph.outputs, inputs), strict=True))

    return run


def measure_divergence(
    runs: Sequence[Run], source: Source, batches: Sequence[Batch], *, logits: bool
) -> float:
    """Measures the mean divergence of the second run of ONNX Runtime from the first."""
    divergences = []
    for batch in batches:
        outputs = [run(batch) for run in runs]
        answers = [source.head.answer(x, batch) if source.head else x for x in outputs]
        exact, rounded = (_divergence.compared(x, logits=logits) for x in answers)
        divergences.append(float(_divergence.divergence(exact, rounded, logits=logits)))
    return float(np.mean(divergences))


def measure_seconds(runs: Sequence[Run], batch: Batch) -> list[float]:
    """Times each run, by turns; the first round compiles."""
    seconds = np.zeros((_ROUNDS + 1, len(runs)))
    for row in seconds:
        for i, run in enumerate(runs):
            start = time.perf_counter()
            run(batch)
            row[i] = time.perf_counter() - start
    return seconds.min(0).tolist()


def import_onnx_runtime() -> Any:
    """Imports ONNX Runtime, without its telemetry."""
    outside.switch_off_reports()
    return extras.import_module("onnxruntime", "pretrained")
