"""``gossamer audit MODEL``: quantized operations, size and accuracy of a model."""

import dataclasses
from pathlib import Path
from typing import Annotated

import tyro

from ..core import spellings
from ..core.files import own_files
from ..core.guards.texts import show
from ..speech.config.run import PolicyName
from ._parsing import parse

DESCRIPTION = """Analyze a quantized speech recognition model. Reports the bit widths of every
matmul, the model size, each tensor's sensitivity to quantization and the word error rate (WER),
with plots. For language models, only bit widths and size are reported.

examples:
  gossamer audit runs/quantized                    a run with quantization-aware training
  gossamer audit runs/float --quantize int4_max    post-training quantization of a float model
  gossamer audit runs/external4                    a quantized language model"""
_OUTPUTS = "audit.txt", "sensitivities.json", "weights.png", "sensitivities.png", "clips.png"


@dataclasses.dataclass(frozen=True)
class Arguments:
    """What to audit."""

    model: Annotated[str, tyro.conf.Positional]
    """Run folder, packed transducer or language model file, or the bundled model `prompts`."""
    quantize: PolicyName | None = None
    """Quantization policy to apply to a float model. Calibration uses training recordings."""
    batches: int = 4
    """Number of validation batches used to measure sensitivity to quantization."""
    output: Annotated[Path | None, spellings.OUTPUT_FOLDER] = None
    """Output folder. Defaults to `quantization` in the run folder, or to `runs/MODEL-POLICY`."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


def main(words: list[str]) -> int:
    """Runs ``gossamer audit``: reports the bits, size and accuracy of a quantized model.

    A recognizer gets a report in a folder; a language model only a printed description. `words` are
    the command-line arguments. Returns the exit status.
    """
    arguments = parse(Arguments, words, "audit", DESCRIPTION)
    if arguments.batches < 1:
        raise ValueError(f"`--batches` must be at least 1, got {arguments.batches}.")
    from ..speech.jobs import language_model_audit, quantization_report

    path = Path(arguments.model)
    if language_model_audit.is_language_model(path):
        if arguments.quantize is not None:
            raise ValueError(
                "`--quantize` takes recognizers; quantize a language model by `gossamer train "
                "language-model --quantize`."
            )
        show(language_model_audit.describe(path))
        return 0
    folder = Path("runs") / f"{path.stem}-{arguments.quantize}"
    if arguments.quantize is None:
        folder = path / "quantization"
    folder = arguments.output or folder
    with own_files.protect([folder / name for name in _OUTPUTS], overwrite=arguments.overwrite):
        quantization_report.write_report(
            arguments.model, arguments.quantize, folder, num_batches=arguments.batches
        )
    return 0
