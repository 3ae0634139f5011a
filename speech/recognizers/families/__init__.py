"""The families of recognizers: how each is identified by a model's name, and what it can do.

To add a family, write a module with its `Family`, and list that in `FAMILIES`. Import its networks
inside its functions: the bundled models must start without JAX.

A *family* is a kind of model (hybrid, Parakeet, Whisper, transducer) with its loader and options.
"""

from pathlib import Path
from typing import Any

from ...config import default_model, packed_module
from ...pipeline.engine import Engine
from . import _hybrid, _parakeet, _transducer, _whisper
from ._test_sets import stay_on_host as stay_on_host
from ._transducer import add_language_models as add_language_models
from ._transducer import make_search as make_search
from ._transducer import open_transcriber as open_transcriber
from .record import Family, Pretrained

# The first family that fits a name is taken.
FAMILIES = (
    _hybrid.FAMILY,
    _parakeet.FAMILY,
    _whisper.FAMILY,  # which also reports an unsupported pretrained model
    _transducer.FAMILY,  # which also reports an unknown name
)


def find(model: str | Path) -> Family:
    """Finds the family of a model; for a hub name, this downloads its configuration."""
    # A user's own transducer is checked first, since its format is that of pretrained models.
    if packed_module.read_description(model) is not None:
        return _transducer.FAMILY
    # If Parakeet cannot be loaded, the error suggests the bundled English model.
    with default_model.naming_alternative(model):
        return next(family for family in FAMILIES if family.has(model))


def find_pretrained(model: str | Path) -> Pretrained:
    """Finds how a model of the hub, or a run that began with one, is stored and trained."""
    # For any other model, Whisper's functions raise an error that says what is wrong with it.
    return find(model).pretrained or _whisper.PRETRAINED


def open_model(model: str | Path, runtime: str, options: dict[str, Any]) -> Engine:
    """Opens a model of any family; `api.load` describes the arguments."""
    if runtime not in ("auto", "jax", "onnx"):
        raise ValueError(f"`runtime` must be auto, jax or onnx, got {runtime!r}.")
    if transcribe_options := options.keys() & {"nbest", "channel", "audio_stream"}:
        name = min(transcribe_options)
        raise ValueError(f"`load` has no option `{name}`; give it to `transcribe`.")
    family = find(model)
    if runtime == "onnx" and not family.runs_in_onnx:
        raise ValueError(f"{model} is {family.name}, not an ONNX export; leave out `--runtime`.")
    for name in options:
        # Only Whisper accepts `language` and `translate`. The message quotes `flag`.
        if error_message := family.explain_refusal(option=name, flag=name, model=model):
            raise ValueError(error_message)
    return family.open(model, runtime, options)
