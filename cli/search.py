"""Decoding options shared by several commands."""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Literal

import tyro

from ..speech.config import bundled
from ..speech.decoding.options import BiasOptions, ParakeetOptions, WhisperOptions
from ..speech.decoding.options import GraphOptions as GraphOptions
from ..speech.decoding.options import SearchOptions as SearchOptions


def parse_search[Parsed: SearchOptions](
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


def _describe_defaults(name: str, *, of_parakeet: object = None) -> Any:
    """Makes the help of an option name the default of each family that takes it."""
    defaults = {
        "transducers": getattr(SearchOptions, name),
        bundled.ENGLISH: bundled.shipped_search(bundled.ENGLISH)[name],
        "Parakeet": of_parakeet or getattr(ParakeetOptions, name),
    }
    listed = "; ".join(f"{family} {default}" for family, default in defaults.items())
    return tyro.conf.arg(help_behavior_hint=f"(defaults: {listed})")


_BEAMS = tyro.conf.arg(
    help_behavior_hint=f"(default: 1; with hotwords {BiasOptions.BEAM}, Parakeet with hotwords "
    f"{ParakeetOptions.BIASED_BEAM}; {bundled.ENGLISH} "
    f"{bundled.shipped_search(bundled.ENGLISH)['beam']})"
)
_REWARDS = f"{ParakeetOptions.PLAIN_REWARD}, with a language model {ParakeetOptions.FUSED_REWARD}"


@dataclasses.dataclass(frozen=True, kw_only=True)
class _ParakeetOnly:
    """Parakeet options."""

    activation_bits: Literal[4, 8] = 8
    """Activation bit width. 4-bit activations are less accurate and no faster."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class ModelOptions(SearchOptions, _ParakeetOnly, WhisperOptions, BiasOptions):
    """The decoding options of all families of recognizers."""

    beam: Annotated[int, _BEAMS] = SearchOptions.beam
    """Beam width. 1 is greedy decoding, and 4 to 16 is typical. Wider beams are slower."""
    language_weight: Annotated[float, _describe_defaults("language_weight")] = (
        SearchOptions.language_weight
    )
    """Weight of the language model's log probability."""
    source_weight: Annotated[float, _describe_defaults("source_weight")] = (
        SearchOptions.source_weight
    )
    """Weight of the source language model's log probability."""
    length_reward: Annotated[float, _describe_defaults("length_reward", of_parakeet=_REWARDS)] = (
        SearchOptions.length_reward
    )
    """Score bonus per character or token, to offset the language model's preference for short
    transcripts."""
    graph: GraphOptions = dataclasses.field(default_factory=GraphOptions)


def load_options(options: ModelOptions, model: str | Path, words: list[str]) -> dict[str, Any]:
    """Returns the keyword arguments of `speech.load` that a command line gives.

    Args:
        options: the parsed command line.
        model: name or folder of the recognizer.
        words: the command line before parsing. An option that stands there counts even if it looks
            unchanged, since the model's family may have another default.

    Raises:
        ValueError: if an option belongs to another family than the model's.
    """
    from ..speech.recognizers import families

    family, defaults = families.find(model), _list_options(ModelOptions())
    typed = {word.partition("=")[0].replace("_", "-") for word in words}
    taken = {}
    for (name, flag), value in _list_options(options).items():
        is_changed = value != defaults[name, flag]
        if name in family.options and (is_changed or flag in typed):
            taken[name] = value
        elif is_changed:
            if refusal := family.explain_refusal(name, flag, model):
                raise ValueError(refusal)
            owners = " or ".join(other.name for other in families.FAMILIES if name in other.options)
            raise ValueError(
                f"`{flag}` is for {owners}, and {model} is {family.name}; {family.advice}."
            )
    return taken


def _list_options(options: ModelOptions) -> dict[tuple[str, str], Any]:
    """Lists the values of options by their name in `speech.load`, and their flag."""
    listed = {
        (field.name, f"--{field.name.replace('_', '-')}"): getattr(options, field.name)
        for field in dataclasses.fields(ModelOptions)
        if field.name != "graph"
    }
    for name, value in vars(options.graph).items():
        listed["graph_beam" if name == "beam" else name, f"--graph.{name.replace('_', '-')}"] = (
            value
        )
    return listed
