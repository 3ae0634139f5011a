"""The work of ``gossamer quantize``: from a model and its samples to a file, and its figures."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax

from ..core.files import whole_file
from ..core.guards import extras
from ..core.models.onnx_files import OWN_GRAPHS
from ..core.quantization.files import onnx_file
from ..core.quantization.packed.network import for_inference
from ..core.quantization.pretrained.post_training import quantize_pretrained, split_batches
from . import _comparison, _samples, _sources
from ._batching import Samples
from ._comparison import ONNX_RUNTIME, Figures, Run
from ._sources import Source
from ._texts import Batch
from .model import StandaloneModel

_SUFFIXES = ".safetensors", ".onnx"


class Outcome(NamedTuple):
    """What the command tells of its result."""

    lines: list[str]  # its size, divergence and speed, and what it was made of
    warnings: list[str]


def quantize_model(
    name: str,
    samples: Path,
    output: Path,
    *,
    weight_bits: int = 4,
    activation_bits: int = 8,
    logits: bool | None = None,
    nbits: bool = False,
    **options: Any,
) -> Outcome:
    """Quantizes a model, writes it, and compares it with the float one.

    Args:
        name: an ONNX file, or a model of the hub or its folder.
        samples: texts, a folder of images or recordings, or an .npz file of arrays by input name.
        output: a .safetensors file for `load_pretrained`, or an .onnx file for ONNX Runtime.
        weight_bits: see `quantize_pretrained`.
        activation_bits: see `quantize_pretrained`.
        logits: see `quantize_pretrained`; by default, whether the model or its outputs say so.
        nbits: whether the products of an .onnx file are MatMulNBits.
        **options: of `quantize_pretrained`.
    """
    _check_output(name, output)
    source = _sources.open_source(name)
    chosen = _samples.read_samples(samples, source)
    (apply, params), head = source.network, source.head
    if logits is None:
        logits = head.has_logits if head else "logits" in apply.graph.outputs

    def answer(params: Any, batch: Batch) -> Any:
        outputs = apply(params, batch)
        return head.answer(outputs, batch) if head else outputs

    try:
        for batch in chosen.batches:  # now, since the programs of calibration check nothing
            apply.check_inputs(params, batch)
        answers = jax.eval_shape(answer, params, chosen.batches[0])
    except ValueError as error:
        raise ValueError(f"{samples}: {error}") from error
    if head is not None and not head.fits(answers.shape):
        raise ValueError(
            f"{source.path}: this ONNX file returns outputs of shape {list(answers.shape)}, which "
            f"are not the logits of the model's {len(head.labels)} labels. Remove the file, so "
            "that the model is exported again from its checkpoint."
        )
    bits = {"weight_bits": weight_bits, "activation_bits": activation_bits}
    small = quantize_pretrained(answer, params, chosen.batches, logits=logits, **bits, **options)
    held_out = [batch for (batch,) in split_batches(chosen.batches)[1]]

    if output.suffix.lower() == ".onnx":
        onnx_file.write(output, source.path, small.params, nbits=nbits)
        runtime = float_runtime = ONNX_RUNTIME
        # The written file is measured, since ONNX Runtime rounds the inputs in its own way.
        runs = [_comparison.in_onnx_runtime(path, source) for path in (source.path, output)]
        divergence = _comparison.measure_divergence(runs, source, held_out, logits=logits)
    else:
        StandaloneModel(apply, small.params, small.report, source.reader, head).save(output)
        runtime, divergence = "gossamer", small.report.divergence
        float_runtime, exact = _open_float(source, answer, held_out[0])
        runs = [exact, _comparison.in_jax(for_inference(answer), small.params)]
    float_seconds, seconds = _comparison.measure_seconds(runs, held_out[0])

    figures = Figures(
        divergence, small.report.logits, seconds, runtime, float_seconds, float_runtime
    )
    size, float_size = output.stat().st_size, small.report.float_bytes
    lines = [
        f"{output}: {size / 1e6:,.1f} MB; in float {float_size / 1e6:,.1f} MB",
        *_describe_figures(figures, held_out[0]),
        _describe_origin(name, source, chosen),
    ]
    return Outcome(lines, _comparison.find_warnings(figures, **bits))


def _check_output(name: str, output: Path) -> None:
    """Refuses before long work what would fail after it."""
    if output.suffix.lower() not in _SUFFIXES:
        raise ValueError(f"{output}: `--output` must end in {' or '.join(_SUFFIXES)}.")
    whole_file.check_folder(output)
    model = Path(name).resolve()
    own = [model, *(model / x for x in (*OWN_GRAPHS, "model.safetensors"))]
    if output.resolve() in [path.resolve() for path in own]:
        raise ValueError(
            f"{output}: this would overwrite a file of the original model. Pass another `--output`."
        )
    if output.suffix.lower() == ".onnx":
        _comparison.import_onnx_runtime()


def _open_float(source: Source, answer: Callable[..., Any], batch: Batch) -> tuple[str, Run]:
    """Opens the float model where a user would run it: in ONNX Runtime, if that can."""
    try:
        run = _comparison.in_onnx_runtime(source.path, source)
        run(batch)
    except (ValueError, extras.MissingExtraError):
        return "gossamer", _comparison.in_jax(answer, jax.device_put(source.network.params))
    return ONNX_RUNTIME, run


def _describe_figures(figures: Figures, batch: Batch) -> list[str]:
    shape = next(x.shape for x in batch.values() if x.ndim)
    unit = "nats" if figures.in_nats else "of the mean square (relative MSE)"
    # A tenth of a millisecond is too coarse for a step of a streaming network.
    digits = 1 if min(figures.seconds, figures.float_seconds) >= 1e-3 else 3
    ours, in_float = (f"{1e3 * x:,.{digits}f} ms" for x in (figures.seconds, figures.float_seconds))
    return [
        f"divergence from float on held-out samples: {figures.divergence:.3g} {unit}",
        f"a batch of {' x '.join(map(str, shape))} takes {ours} in {figures.runtime}; "
        f"in float {in_float} in {figures.float_runtime}",
    ]


def _describe_origin(name: str, source: Source, samples: Samples) -> str:
    graph = f"the export of the checkpoint of {name}" if source.is_export else source.path
    joined = f", and {samples.joined:,} long texts joined from them" if samples.joined else ""
    return f"made from {graph} with {samples.used:,} of {samples.given:,} samples{joined}"
