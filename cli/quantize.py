"""``gossamer quantize``: write a quantized model into one file that others can open."""

import dataclasses
import sys
from pathlib import Path
from typing import Any, Literal

import tyro

from ..core.guards.texts import show
from . import _classifiers
from ._parsing import parse

DESCRIPTION = """Write a network in four bits into one file, which runs without the original.
This is post-training quantization (PTQ), by default with 8-bit activations (W4A8). The function
`gossamer.quantize` is for quantization-aware training (QAT).

An encoder of the hub with its head, or any ONNX file, is calibrated on your samples. Its
.safetensors file opens by `gossamer.load_pretrained`, and its .onnx file in ONNX Runtime.
Parakeet and Whisper need no samples. On the Hugging Face hub, name their file
quantized.safetensors; then the repository's name opens it. The run of an image classifier is
calibrated on its training images, and `gossamer classify` and `evaluate` take its file.

examples:
  gossamer quantize intfloat/e5-small-v2 --samples texts.txt --output e5.safetensors
  gossamer quantize model.onnx --samples inputs.npz --output small.onnx
  gossamer quantize runs/pets --output pets.safetensors
  gossamer quantize parakeet --output parakeet.safetensors"""
_COMMON = ("--output", "--samples", "--bits", "--max-bytes")


@dataclasses.dataclass(frozen=True)
class _Arguments:
    model: tyro.conf.Positional[str]
    """An ONNX file, or a model's name on the hub or its folder; for a recognizer also a LoRA
    adapter or a fine-tuning run; or a run of `gossamer train vision`."""
    output: Path
    """The file to write."""
    samples: Path | None = None
    """Typical inputs: a table of texts, a file with one on each line (for a pair, two and a tab
    between them), a folder of images or recordings, or an .npz file of arrays by input name."""
    bits: Literal[4, 8] = 4
    """Bits of the weights. With 4, the most sensitive matrices still get 8."""
    activation_bits: Literal[4, 8, 32] = 8
    """Bits of the activations; 32 leaves them in float."""
    max_bytes: int | None = None
    """The most bytes of the weights; sensitive matrices get 8 bits as long as they fit."""
    mixed: bool = True
    """Whether sensitive matrices get 8 bits."""
    keep: str | None = None
    """A regular expression for the names of weights that stay in float."""
    logits: bool | None = None
    """Whether outputs are compared as distributions; by default if the model has logits."""
    checkpoints: Path | None = None
    """A folder that keeps each quantized block, so that an interrupted command resumes."""
    nbits: bool = False
    """For an .onnx file: multiply by MatMulNBits, which keeps four bits in memory too. On a
    processor with AVX2 that is slower than the default, which unpacks matrices to bytes."""


_OF_SAMPLES = "activation_bits", "max_bytes", "mixed", "keep", "logits", "checkpoints", "nbits"


def main(words: list[str]) -> int:
    """Runs the command with the words after its name; returns the exit status."""
    arguments = parse(_Arguments, words, "quantize", DESCRIPTION, common=_COMMON)
    from ..core.files import locks

    with locks.sole_writer_of_file(arguments.output), locks.sole_writer(arguments.checkpoints):
        _quantize(arguments)
    return 0


def _quantize(arguments: _Arguments) -> None:
    """Writes a network that is calibrated on samples, or a recognizer, which needs none."""
    options = {name: getattr(arguments, name) for name in _OF_SAMPLES}
    if _classifiers.has_image_classifier(arguments.model):
        _quantize_image_classifier(arguments, options)
        return
    if arguments.samples is not None:
        from ..core.quantization.standalone.job import quantize_model

        model, samples, output = arguments.model, arguments.samples, arguments.output
        outcome = quantize_model(model, samples, output, weight_bits=arguments.bits, **options)
        show("\n".join(outcome.lines))
        for warning in outcome.warnings:
            show(f"gossamer: warning: {warning}", file=sys.stderr)
        return
    has_options = any(value != getattr(_Arguments, name) for name, value in options.items())
    if has_options or not _may_be_recognizer(arguments.model):
        raise ValueError(
            "`--samples` is missing: texts, images, recordings, or an .npz file of arrays. Only "
            "Parakeet and Whisper need none, and of the other options take only `--bits`."
        )
    _quantize_recognizer(arguments)


def _quantize_image_classifier(arguments: _Arguments, options: dict[str, Any]) -> None:
    from ..vision.post_training import quantize_run

    if arguments.nbits:
        raise ValueError("`--nbits` is for .onnx files, which runs do not give; leave it out.")
    options = {name: x for name, x in options.items() if name != "nbits" and x is not None}
    run, samples, output = Path(arguments.model), arguments.samples, arguments.output
    show("\n".join(quantize_run(run, samples, output, weight_bits=arguments.bits, **options)))


def _may_be_recognizer(model: str) -> bool:
    """Rules out what is no recognizer; the recognizers' own messages tell all other faults."""
    from ..core.models import model_files

    if model.lower().endswith(".onnx"):
        return False
    try:
        config = model_files.open_model(model).read_json("config.json")
    except ValueError:
        return True
    return "pretrained_cfg" not in config and config.get("model_type", "whisper").startswith(
        ("whisper", "parakeet")
    )


def _quantize_recognizer(arguments: _Arguments) -> None:
    from ..core.models.model_files import QUANTIZED
    from ..speech import families

    model, output = arguments.model, arguments.output
    is_inside = Path(model).resolve() in output.resolve().parents
    if is_inside and output.exists() and output.name != QUANTIZED:
        raise ValueError(f"{output}: is a file of the model itself; give another `--output`.")
    families.find_pretrained(model).save(model, arguments.bits, output)
    show(f"{output}: {output.stat().st_size / 1e6:,.1f} MB")
