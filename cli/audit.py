"""``gossamer audit MODEL``: quantized operations, size and accuracy of a model."""

import dataclasses
from pathlib import Path
from typing import Annotated

import tyro

from ..core import spellings
from ..core.guards.texts import show
from ..speech.config.run import PolicyName
from ._parsing import parse

DESCRIPTION = """Analyze a quantized recognizer: the bits of every matrix product, model size,
sensitivity of each tensor and word error rate, with plots. Language models: bits and size only.

examples:
  gossamer audit runs/quantized                    a run with quantization-aware training
  gossamer audit runs/float --quantize int4_max    post-training quantization of a float model
  gossamer audit runs/external4                    a quantized language model"""


@dataclasses.dataclass(frozen=True)
class Arguments:
    """What to audit."""

    model: Annotated[str, tyro.conf.Positional]
    """Run folder, packed transducer or language model, or the bundled model `prompts`."""
    quantize: PolicyName | None = None
    """Quantize a float model by a named policy, calibrated on training recordings."""
    batches: int = 4
    """Batches of validation recordings for the sensitivities."""
    output: Annotated[Path | None, spellings.OUTPUT_FOLDER] = None
    """Output folder; by default `quantization` in the run folder, or `runs/MODEL-POLICY`."""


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
    quantization_report.write_report(
        arguments.model,
        arguments.quantize,
        arguments.output or folder,
        num_batches=arguments.batches,
    )
    return 0
