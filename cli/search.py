"""Decoding options shared by several commands."""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal, TypeVar

from ..speech.config import bundled, hybrid_folder
from ..speech.decoding.options import BiasOptions, WhisperOptions
from ..speech.decoding.options import GraphOptions as GraphOptions
from ..speech.decoding.options import SearchOptions as SearchOptions

Parsed = TypeVar("Parsed", bound=SearchOptions)


def parse_search(
    parse: Callable[[list[str]], Parsed], words: list[str], model: Callable[[Parsed], str]
) -> Parsed:
    """Parses a command line; a bundled model's decoding options become the defaults.

    Args:
        parse: from words to options.
        words: of the command line; `--beam 1` asks for greedy search, with no language model.
        model: returns the model name of parsed options.
    """
    parsed = parse(words)
    if not (defaults := bundled.shipped_search(model(parsed))):
        return parsed
    # Of an option that stands twice, the last one counts.
    default_words = [f"--{name.replace('_', '-')}={value}" for name, value in defaults.items()]
    with_defaults = parse([*default_words, *words])
    return with_defaults if with_defaults.beam > 1 else parsed


def check_transducer(graph: GraphOptions, name: str) -> None:
    """Raises ValueError if a transducer is given decoding options of hybrids."""
    if graph != GraphOptions():
        raise ValueError(f"{name} is a transducer, which has no graph; leave out `--graph.*`.")


def check_hybrid(options: SearchOptions, name: str) -> None:
    """Raises ValueError if a hybrid is given decoding options of transducers."""
    if options.is_transducer:
        raise ValueError(
            f"{name} is a hybrid, whose words are searched in a graph: use `--graph.beam` and "
            "`--graph.arpa`."
        )


@dataclasses.dataclass(frozen=True, kw_only=True)
class ModelOptions(SearchOptions, WhisperOptions, BiasOptions):
    """The decoding options of all families of recognizers."""

    activation_bits: Literal[4, 8] = 8
    """Bits of the inputs of Parakeet's products; 4 is for experiments, and slower."""
    graph: GraphOptions = dataclasses.field(default_factory=GraphOptions)


def load_options(options: ModelOptions, model: str | Path, words: list[str]) -> dict[str, Any]:
    """The keyword arguments of `speech.load` that a command line gives.

    Args:
        options: the parsed command line.
        model: name or folder of the recognizer.
        words: the command line before parsing, which tells `--beam 1` from no `--beam`.

    Raises:
        ValueError: if an option belongs to another family than the model's.
    """
    from ..speech.config.pretrained import is_parakeet, is_pretrained

    search, whisper = _changed(SearchOptions, options), _changed(WhisperOptions, options)
    bias, graph = _changed(BiasOptions, options), _changed(GraphOptions, options.graph)
    given = {word.partition("=")[0].removeprefix("--").replace("-", "_") for word in words}
    if "beam" in given:
        search["beam"] = options.beam

    if is_parakeet(model):
        check_transducer(options.graph, str(model))
        for name in whisper.keys() - {"bits"}:
            raise ValueError(
                f"`--{name.replace('_', '-')}` is for Whisper; Parakeet finds the language itself, "
                "and translates nothing."
            )
        # Its weights have other defaults, so one that is given counts even if it looks unchanged.
        weights = given & {"language_weight", "source_weight", "length_reward", "activation_bits"}
        return search | whisper | bias | {name: getattr(options, name) for name in weights}
    if options.activation_bits != ModelOptions.activation_bits:
        raise ValueError("`--activation-bits` is for Parakeet; add `--pretrained parakeet`.")
    if is_pretrained(model):
        if foreign := [*(set(search) - {"beam"}), *(f"graph.{name}" for name in graph)]:
            raise ValueError(
                f"{model} is Whisper, which has no `--{foreign[0].replace('_', '-')}`; your "
                "texts and n-grams go to `--domain`."
            )
        return search | whisper | bias
    for name in whisper:
        raise ValueError(
            f"`--{name.replace('_', '-')}` is for Whisper; add `--pretrained openai/whisper-base`."
        )
    if hybrid_folder.find(model) is not None:
        check_hybrid(options, str(model))
        if "beam" in graph:
            graph["graph_beam"] = graph.pop("beam")
        return graph | bias
    check_transducer(options.graph, str(model))
    if options.beam > 1:  # give all, or a bundled model's defaults would replace unchanged ones
        names = [field.name for field in dataclasses.fields(SearchOptions)]
        search = {name: getattr(options, name) for name in names}
    return search | bias


def _changed(options_class: Any, options: object) -> dict[str, Any]:
    """The fields of a dataclass whose values in `options` differ from their defaults."""
    return {
        field.name: getattr(options, field.name)
        for field in dataclasses.fields(options_class)
        if getattr(options, field.name) != field.default
    }
