"""Parakeet, in JAX."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...config.pretrained import is_parakeet
from ...decoding.options import ParakeetOptions
from ...pipeline.engine import Engine
from .record import Family, Model, Pretrained, as_options, name_options, pop_bias

if TYPE_CHECKING:
    from ..parakeet.checkpoint import Checkpoint


def _open(model: Model, _runtime: str, options: dict[str, Any]) -> Engine:
    from ...graphs.spelling import is_arpa

    # A text of the domain becomes n-grams of the model's tokens; n-grams of words are a bias.
    domain = options.get("domain")
    text = {"domain": Path(options.pop("domain"))} if domain and not is_arpa(domain) else {}
    bias = pop_bias(options)
    if (bias or text) and options.setdefault("beam", ParakeetOptions.BIASED_BEAM) == 1:
        raise ValueError("hotwords need a beam search; leave out `--beam 1`.")
    parakeet_options = as_options(ParakeetOptions, options | text, model)
    from ..parakeet.recognizer import Parakeet

    return Parakeet(model, parakeet_options, bias).engine()


def _open_checkpoint(model: Model) -> "Checkpoint":
    from ..parakeet.checkpoint import open_checkpoint

    return open_checkpoint(model)


def _save(model: Model, bits: int, path: Path) -> None:
    from ..parakeet import quantized_weights

    quantized_weights.save(_open_checkpoint(model), bits, path)


def _run_class() -> type:
    from ...config.parakeet import ParakeetRun

    return ParakeetRun


def _open_tokens(model: Model) -> Any:
    from ..parakeet.text_tokens import TextTokens

    return TextTokens(_open_checkpoint(model).tokens)


FAMILY = Family(
    "Parakeet",
    is_parakeet,
    _open,
    options=name_options(ParakeetOptions),
    advice="leave it out, or choose such a model with `--model`",
    on_language="finds the language itself, and cannot be told one",
    pretrained=Pretrained(
        _save, _run_class, _open_tokens, lambda model: _open_checkpoint(model).tokens.vocabulary
    ),
)
