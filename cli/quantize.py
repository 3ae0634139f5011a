"""``gossamer quantize``: write a quantized model into one file that others can open."""

import dataclasses
import sys
from pathlib import Path
from typing import Any, Literal

import tyro

from ..core.files import own_files
from ..core.guards.texts import show
from . import _classifiers
from ._parsing import parse

DESCRIPTION = """Quantize a trained model to 4 bits and save it as one file that runs without the
original model. This is post-training quantization (PTQ), with 8-bit activations by default (W4A8).
For quantization-aware training (QAT), use the function `gossamer.quantize`.

Hugging Face Hub encoders (including their task heads) and ONNX models are calibrated on your
--samples. Load a .safetensors output with `gossamer.load_pretrained`, or run an .onnx output in
ONNX Runtime.

Parakeet and Whisper need no samples. If you upload their output to the Hub as
quantized.safetensors, it can be loaded by repository name.

An image classifier run is calibrated on its training images. Pass the output to `gossamer classify`
or `gossamer evaluate`.

examples:
  gossamer quantize intfloat/e5-small-v2 --samples texts.txt --output e5.safetensors
  gossamer quantize model.onnx --samples inputs.npz --output small.onnx
  gossamer quantize runs/pets --output pets.safetensors
  gossamer quantize parakeet --output parakeet.safetensors"""
_COMMON = ("--output", "--samples", "--bits", "--max-bytes")


@dataclasses.dataclass(frozen=True)
class _Arguments:
    model: tyro.conf.Positional[str]
    """Model to quantize: an ONNX file, a Hugging Face Hub name, a model folder, or a
    `gossamer train vision` run. For speech recognition, a LoRA adapter or a fine-tuning run is also
    accepted."""
    output: Path
    """Output file."""
    samples: Path | None = None
    """Representative inputs for calibration: a table of texts, a file with one text (or one
    tab-separated pair) per line, a folder of images or audio files, or an .npz file of arrays keyed
    by input name."""
    bits: Literal[4, 8] = 4
    """Weight bit width. With 4, the most sensitive matrices still use 8 bits."""
    activation_bits: Literal[4, 8, 32] = 8
    """Activation bit width. 32 keeps activations in floating point."""
    max_bytes: int | None = None
    """Size budget for the weights, in bytes. Sensitive matrices use 8 bits as far as the budget
    allows."""
    mixed: bool = True
    """Use mixed precision: quantize sensitive matrices to 8 bits."""
    keep: str | None = None
    """Regular expression that matches the names of weights to keep in floating point."""
    logits: bool | None = None
    """Whether to compare quantized and float outputs as probability distributions. Enabled by
    default if the model outputs logits."""
    checkpoints: Path | None = None
    """Folder in which to save each quantized block, so that an interrupted command can resume."""
    nbits: bool = False
    """For .onnx output, use the MatMulNBits operator, which keeps weights 4-bit in memory too. On
    AVX2 CPUs this is slower than the default, which unpacks the weights to 8 bits."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


_OF_SAMPLES = "activation_bits", "max_bytes", "mixed", "keep", "logits", "checkpoints", "nbits"


def main(words: list[str]) -> int:
    """Runs the command with the words after its name; returns the exit status."""
    arguments = parse(_Arguments, words, "quantize", DESCRIPTION, common=_COMMON)
    from ..core.files import locks

    with (
        locks.sole_writer_of_file(arguments.output),
        locks.sole_writer(arguments.checkpoints),
        own_files.protect([arguments.output], overwrite=arguments.overwrite),
    ):
        _quantize(arguments)
    return 0


def _quantize(arguments: _Arguments) -> None:
    """Writes a network that is calibrated on samples, or a recognizer, which needs none."""
    options = {name: getattr(arguments, name) for name in _OF_SAMPLES}
    if _classifiers.has_image_classifier(arguments.model):
        _quantize_image_classifier(arguments, options)
        return
    if arguments.samples is not None:
        from ..standalone.job import quantize_model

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
    from ..speech.recognizers import families

    model, output = arguments.model, arguments.output
    is_inside = Path(model).resolve() in output.resolve().parents
    if is_inside and output.exists() and output.name != QUANTIZED:
        raise ValueError(f"{output}: is a file of the model itself; give another `--output`.")
    families.find_pretrained(model).save(model, arguments.bits, output)
    show(f"{output}: {output.stat().st_size / 1e6:,.1f} MB")
