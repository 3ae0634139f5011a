"""``gossamer classify --model RUN FILES``: label images."""

import dataclasses
from pathlib import Path
from typing import Annotated

import tyro

from ..core.guards.texts import one_line, show
from ._parsing import parse

DESCRIPTION = """Classify images with a model trained by `gossamer train vision`. Prints one
tab-separated line per image: file, predicted label and probability. Unreadable files are reported
on standard error and cause exit status 1.

examples:
  gossamer classify --model runs/pets photo.jpg
  gossamer classify --model pets.safetensors new/photos > labels.tsv"""


@dataclasses.dataclass(frozen=True)
class Arguments:
    """What to label."""

    files: tyro.conf.Positional[tuple[str, ...]]
    """Image files or folders of images."""
    model: Annotated[Path, tyro.conf.arg(metavar="MODEL")]
    """Run folder, its classifier.safetensors file, or a quantized model from
    `gossamer quantize`."""


def main(words: list[str]) -> int:
    """Runs the command with the words after its name; returns the exit status."""
    arguments = parse(Arguments, words, "classify", DESCRIPTION)
    if not arguments.files:
        raise ValueError("no images are given; name files or folders after the model.")
    from ..vision import classifier, prediction

    files = prediction.expand_folders(arguments.files)
    model = classifier.load(arguments.model)
    labeled = 0
    for file, label, probability in prediction.predict(model, files, on_error="skip"):
        show(f"{one_line(file)}\t{one_line(label)}\t{probability:.3f}")
        labeled += 1
    return 0 if labeled == len(files) else 1
