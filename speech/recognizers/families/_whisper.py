"""Whisper, in JAX."""

from pathlib import Path
from typing import Any, NoReturn

from ...config.pretrained import is_pretrained
from ...decoding.options import BiasOptions, SearchOptions, WhisperOptions
from ...pipeline.engine import Engine
from .record import Family, Model, Pretrained, as_options, name_options, pop_bias


def _open(model: Model, _runtime: str, options: dict[str, Any]) -> Engine:
    bias = pop_bias(options)
    beam = options.pop("beam", BiasOptions.BEAM if bias else 1)
    SearchOptions(beam=beam).check()
    whisper_options = as_options(WhisperOptions, options, model)
    from ..whisper.recognizer import Whisper

    return Whisper(model, whisper_options, beam, bias).engine()


def _save(model: Model, bits: int, path: Path) -> None:
    from ...hub.whisper_files import open_checkpoint
    from ..whisper import quantized_weights

    quantized_weights.save(open_checkpoint(model), bits, path)


def _run_class() -> type:
    from ...config.whisper import WhisperRun

    return WhisperRun


def _open_tokens(model: Model) -> Any:
    from ...hub.whisper_files import open_checkpoint
    from ..whisper.tokens import WhisperTokens

    return WhisperTokens(open_checkpoint(model))


def _refuse_labels(model: Model) -> NoReturn:
    raise ValueError(
        f"{model}: of pretrained models only Parakeet takes a language model of its labels; give "
        "others your text by `--domain`."
    )


PRETRAINED = Pretrained(_save, _run_class, _open_tokens, _refuse_labels)
FAMILY = Family(
    "Whisper",
    is_pretrained,
    _open,
    options=name_options(WhisperOptions) | {"beam"},
    advice="your texts and n-grams go to `--domain`",
    pretrained=PRETRAINED,
)
