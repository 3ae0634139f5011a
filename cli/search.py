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
    """Parses a command line; a model that ships with a search brings the defaults of that.

    Args:
        parse: from words to options.
        words: of the command line; `--beam 1` asks for greedy search, with no language model.
        model: the name of the model that options ask for.
    """
    plain = parse(words)
    if not (own := bundled.shipped_search(model(plain))):
        return plain
    found = parse([*(f"--{name.replace('_', '-')}={x}" for name, x in own.items()), *words])
    return found if found.beam > 1 else plain


def check_transducer(graph: GraphOptions, name: str) -> None:
    """Refuses the options of a hybrid's search.

    Raises:
        ValueError: if there are such.
    """
    if graph != GraphOptions():
        raise ValueError(f"{name} is a transducer, which has no graph; leave out `--graph.*`.")


def check_hybrid(options: SearchOptions, name: str) -> None:
    """Refuses the options of a transducer's search.

    Raises:
        ValueError: if there are such.
    """
    if options.is_transducer:
        raise ValueError(
            f"{name} is a hybrid, whose words are searched in a graph: use `--graph.beam` and "
            "`--graph.arpa`."
        )
