"""Decoding options shared by several commands."""

from collections.abc import Callable
from typing import TypeVar

from ..speech.config import bundled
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
