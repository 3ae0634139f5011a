"""What the commands and jobs know of a family of recognizers.

A *family* is a kind of model, such as Whisper or the transducers. An `Engine` is a loaded
recognizer with its search, and a `Bias` holds the hotwords that the search favors.
"""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...decoding.options import BiasOptions
from ...pipeline.engine import Engine

if TYPE_CHECKING:
    from ...decoding.biasing import Bias
    from ...text import Vocabulary
    from ...training.written_corpus import TextTokenizer

Model = str | Path  # a name, a folder or a file


@dataclasses.dataclass(frozen=True)
class Pretrained:
    """How the models of a family from the hub are stored and fine-tuned.

    Attributes:
        save: writes a model with weights of the given bits into one file.
        run_class: returns the dataclass that configures a run of fine-tuning.
        open_tokens: returns a model's tokens, in which texts are written for training.
        open_labels: returns the labels that a language model for it must have.
    """

    save: Callable[[Model, int, Path], None]
    run_class: Callable[[], type]
    open_tokens: Callable[[Model], "TextTokenizer"]
    open_labels: Callable[[Model], "Vocabulary"]


@dataclasses.dataclass(frozen=True)
class Family:
    """A family of recognizers.

    Attributes:
        name: completes the sentence "The model is ...".
        has: whether a model belongs to it.
        open: loads a model with a runtime and options, which it may change.
        options: the names of those that `open` takes.
        advice: is told to whoever gives it an option of another family.
        runs_in_onnx: whether it has exports for ONNX Runtime.
        pretrained: None for the networks that gossamer trains from scratch.
        on_language: says why it takes no `language`, and completes "The model ...".
    """

    name: str
    has: Callable[[Model], object]
    open: Callable[[Model, str, dict[str, Any]], Engine]
    options: frozenset[str]
    advice: str
    runs_in_onnx: bool = False
    pretrained: Pretrained | None = None
    on_language: str = "knows only the language that it was trained on"

    def explain_refusal(self, option: str, flag: str, model: Model) -> str | None:
        """Returns the error message for an unsupported `language` or `translate`, else None.

        `flag` is the option as the user has written it.
        """
        reasons = {"language": self.on_language, "translate": "does not translate"}
        # `self.options` are those that this family accepts.
        if option in self.options or option not in reasons:
            return None
        return (
            f"`{flag}` is for Whisper only: {model} {reasons[option]}. Leave out `{flag}`, or take "
            "a model such as `whisper-small`."
        )


def name_options(*options_classes: Any) -> frozenset[str]:
    """Returns the field names of the given dataclasses and of `BiasOptions`, which all accept."""
    classes = (*options_classes, BiasOptions)
    return frozenset(field.name for each in classes for field in dataclasses.fields(each))


def pop_bias(options: dict[str, Any]) -> "Bias | None":
    """Removes the options of hotwords from `options`, and reads their files."""
    words, domain = options.pop("words", None), options.pop("domain", None)
    boost = options.pop("boost", BiasOptions.boost)
    if words is None and domain is None:
        return None
    from ...decoding import biasing

    # `words` lists hotwords, `domain` is in-domain text, and `boost` is the strength of both.
    return biasing.Bias(biasing.read_words(words), biasing.read_domain(domain), boost)


def as_options(options_class: Any, options: dict[str, Any], model: Model) -> Any:
    """Builds a dataclass of options; raises `ValueError` for a name that is not a field of it."""
    known = [field.name for field in dataclasses.fields(options_class)]
    if unknown := sorted(set(options) - set(known)):
        raise ValueError(f"{model} has no option `{unknown[0]}`; it takes {', '.join(known)}.")
    return options_class(**options)
