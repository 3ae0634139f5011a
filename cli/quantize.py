"""``gossamer quantize``: write a quantized model into one file that others can open."""

import dataclasses
from pathlib import Path
from typing import Any, Literal

import tyro

from ..core.guards.texts import show

DESCRIPTION = """Write Parakeet or Whisper in four bits into one file, with settings and tokenizer.
Whoever gets the file needs neither the float checkpoint nor the time to quantize it. On the Hugging
Face hub, name it quantized.safetensors; then the repository's name opens it.

examples:
  gossamer quantize parakeet --output parakeet.safetensors
  gossamer transcribe --pretrained parakeet.safetensors recording.wav"""


@dataclasses.dataclass(frozen=True)
class _Arguments:
    model: tyro.conf.Positional[str]
    """The model: its name on the hub, its folder, a LoRA adapter, or a fine-tuning run."""
    output: Path
    """The file to write."""
    bits: Literal[4, 8] = 4
    """The width of the weights. With 4, the most sensitive matrices of Whisper still get 8."""


def main(words: list[str]) -> int:
    """Runs the command; see the module."""
    arguments = tyro.cli(_Arguments, prog="gossamer quantize", description=DESCRIPTION, args=words)
    from ..core.models.model_files import QUANTIZED
    from ..speech.config.pretrained import is_parakeet

    model, output = arguments.model, arguments.output
    is_inside = Path(model).resolve() in output.resolve().parents
    if is_inside and output.exists() and output.name != QUANTIZED:
        raise ValueError(f"{output}: is a file of the model itself; give another `--output`.")
    if is_parakeet(model):
        from ..speech.hub.parakeet_files import open_checkpoint
        from ..speech.parakeet.quantized_weights import save
    else:
        from ..speech.hub.whisper_files import open_checkpoint
        from ..speech.whisper.quantized_weights import save
    checkpoint: Any = open_checkpoint(model)
    save(checkpoint, arguments.bits, output)
    show(f"{output}: {output.stat().st_size / 1e6:,.1f} MB")
    return 0
