"""``gossamer export MODEL``: export a recognizer to ONNX, or a hybrid to a compact folder."""

import dataclasses
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import tyro

from ..core.guards.texts import show
from ..speech.config import hybrid_folder
from ..speech.config.run import PolicyName
from ._parsing import parse

if TYPE_CHECKING:
    from ..speech.recognizers.transducer.recognizer import Recognizer

DESCRIPTION = """Export a speech recognition model. A transducer is exported to a self-contained
folder that needs only NumPy, ONNX Runtime and soundfile. A hybrid model is exported to a compact
folder for `gossamer transcribe`.

examples:
  gossamer export runs/quantized --output exported
  python exported recording.wav
  gossamer export runs/float --quantize int4_paper --output exported
  gossamer export runs/quantized --language-model runs/external --source-model runs/source
  gossamer export runs/hybrid --arpa words.arpa --output small
  gossamer export runs/whisper --quantize int4_weights --output small"""
_COMMON = ("--output", "--overwrite", "--quantize", "--language-model")


_OF_HYBRIDS = ("output", "overwrite", "arpa", "acoustic_scale", "quantize")  # their options


@dataclasses.dataclass(frozen=True, kw_only=True)
class Arguments:
    """Export options."""

    model: Annotated[str, tyro.conf.Positional]
    """Run folder or packed model file. `prompts` is the only bundled model that exports to ONNX."""
    output: Path = Path("exported")
    """Output folder."""
    overwrite: bool = False
    """Overwrite an existing export."""
    quantize: PolicyName | None = None
    """Quantization policy to apply to a float model. Calibration uses training recordings."""
    arithmetic: Literal["integer", "blockwise", "float"] = "integer"
    """Implementation of quantized matmuls: exact integer arithmetic (`integer`), ONNX Runtime's
    4-bit weights (`blockwise`), or float32 (`float`)."""
    model_arithmetic: Literal["integer", "blockwise", "float"] | None = None
    """Like `--arithmetic`, but for the language models. `blockwise` is faster for models that do
    not fit in the CPU cache."""
    language_model: Path | None = None
    """Language model for shallow fusion: a `train language-model` run folder or packed file."""
    language_weight: float = 0.3
    """Weight of the language model's log probability."""
    source_model: Path | None = None
    """Source language model for density ratio fusion. It is trained on the training transcripts,
    and its score is subtracted."""
    source_weight: float = 0.2
    """Weight of the source language model's log probability."""
    length_reward: float = 0.0
    """Score bonus per label, to offset the language model's preference for short transcripts."""
    arpa: Path | None = None
    """N-gram language model for a hybrid model's decoding graph. Defaults to the run's n-gram
    model."""
    acoustic_scale: float | None = None
    """Weight of a hybrid model's acoustic log-likelihoods. Tune it with
    `gossamer evaluate --tune`."""


def main(words: list[str]) -> int:
    """Runs ``gossamer export``: writes a hybrid's small folder, or an ONNX folder.

    `words` are the command-line arguments. Returns the exit status.
    """
    arguments = parse(Arguments, words, "export", DESCRIPTION, common=_COMMON)
    if arguments.source_model is not None and arguments.language_model is None:
        raise ValueError("`--source-model` needs `--language-model`; give both, or neither.")
    hybrid = hybrid_folder.find(arguments.model)
    if hybrid is not None:
        _check_hybrid_options(arguments)
        from ..speech.recognizers.deployment import hybrid_export

        sizes = hybrid_export.export(
            hybrid,
            arguments.output,
            language_model=arguments.arpa,
            acoustic_scale=arguments.acoustic_scale,
            quantize=arguments.quantize,
            overwrite=arguments.overwrite,
        )
        _print_sizes(sizes)
        show(f"gossamer transcribe --model {arguments.output} recording.wav", file=sys.stderr)
        return 0
    if arguments.arpa is not None or arguments.acoustic_scale is not None:
        raise ValueError(
            f"{arguments.model} is no hybrid, and searches no words; leave out `--arpa` and "
            "`--acoustic-scale`."
        )
    from ..speech.recognizers.deployment import export  # late: only a transducer needs ONNX

    sizes = export.export(
        _find(arguments),
        arguments.output,
        arithmetic=arguments.arithmetic,
        model_arithmetic=arguments.model_arithmetic,
        fusion=_fusion(arguments),
        overwrite=arguments.overwrite,
    )
    _print_sizes(sizes)
    show(f"python {arguments.output} recording.wav", file=sys.stderr)
    return 0


def _print_sizes(sizes: dict[str, int]) -> None:
    """Prints the name and megabytes of each file, given in bytes, on standard error."""
    width = max(map(len, sizes)) + 2
    for name, size in sizes.items():
        show(f"{name:<{width}}{size / 1e6:8.2f} MB", file=sys.stderr)


def _check_hybrid_options(arguments: Arguments) -> None:
    """Refuses the options that only a transducer has."""
    plain = Arguments(**{name: getattr(arguments, name) for name in ("model", *_OF_HYBRIDS)})
    for field in dataclasses.fields(arguments):
        if getattr(arguments, field.name) != getattr(plain, field.name):
            flag = field.name.replace("_", "-")
            raise ValueError(f"a hybrid is exported with its graph alone; leave out `--{flag}`.")


def _find(arguments: Arguments) -> "Recognizer":
    if arguments.quantize is None:
        from ..speech.recognizers.transducer import recognizer_folder

        return recognizer_folder.find_recognizer(arguments.model)
    from ..speech.jobs import quantization_report

    return quantization_report.calibrated(arguments.model, arguments.quantize)


def _fusion(arguments: Arguments):
    """Loads the external and the source language model, if named, with their weights to export."""
    from ..speech.decoding import language_model
    from ..speech.recognizers.deployment.export import Fusion

    def load(path: Path | None):
        return None if path is None else language_model.load(path)

    return Fusion(
        load(arguments.language_model),
        load(arguments.source_model),
        arguments.language_weight,
        arguments.source_weight,
        arguments.length_reward,
    )
