"""Decoding options shared by several commands."""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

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
    plain = parse(words)
    if not (own := bundled.shipped_search(model(plain))):
        return plain
    found = parse([*(f"--{name.replace('_', '-')}={x}" for name, x in own.items()), *words])
    return found if found.beam > 1 else plain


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
class _ModelOptions(SearchOptions, WhisperOptions, BiasOptions):
    """Those of all families."""

    graph: GraphOptions = dataclasses.field(default_factory=GraphOptions)


def _for_family(options: _ModelOptions, model: str | Path, words: list[str]) -> dict[str, Any]:
    """The options for `speech.load` that a command line gives; refuses those of other families."""
    from ..speech._families import is_whisper

    def changed(kind: Any, source: Any = options) -> dict[str, Any]:
        fields = (x for x in dataclasses.fields(kind) if getattr(source, x.name) != x.default)
        return {field.name: getattr(source, field.name) for field in fields}

    given = changed(SearchOptions)
    if any(word.partition("=")[0] == "--beam" for word in words):
        given["beam"] = options.beam
    if is_whisper(model):
        if others := [
            *(set(given) - {"beam"}),
            *(f"graph.{x}" for x in changed(GraphOptions, options.graph)),
        ]:
            raise ValueError(
                f"{model} is Whisper, which has no `--{others[0].replace('_', '-')}`; your "
                "texts and n-grams go to `--domain`."
            )
        return given | changed(WhisperOptions) | changed(BiasOptions)
    for name in changed(WhisperOptions):
        raise ValueError(
            f"`--{name.replace('_', '-')}` is for Whisper; add `--pretrained openai/whisper-base`."
        )
    if hybrid_folder.find(model) is not None:
        check_hybrid(options, str(model))
        return changed(GraphOptions, options.graph) | changed(BiasOptions)
    check_transducer(options.graph, str(model))
    if options.beam > 1:  # then those of a bundled search are among them
        given = {x.name: getattr(options, x.name) for x in dataclasses.fields(SearchOptions)}
    return given | changed(BiasOptions)
