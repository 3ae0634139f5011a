"""Every kind of program that gossamer compiles, at small sizes, for checks on other devices."""

from collections.abc import Callable, Sequence

from . import (
    exchanges,
    networks,
    onnx_graphs,
    parakeet,
    physics,
    quantization,
    solvers,
    speech,
    whisper,
)
from .program import Program

_FIELDS = (
    exchanges,
    quantization,
    speech,
    whisper,
    parakeet,
    onnx_graphs,
    networks,
    solvers,
    physics,
)


def choose(names: Sequence[str]) -> dict[str, Callable[[int], Program]]:
    """What builds the named programs for a number of learners; all if none is named."""
    known = {name: build for field in _FIELDS for name, build in field.PROGRAMS.items()}
    if unknown := sorted({*names} - {*known}):
        raise ValueError(f"no program {', '.join(unknown)}; choose from {', '.join(known)}.")
    return {name: known[name] for name in names or known}
