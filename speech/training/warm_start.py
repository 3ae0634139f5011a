"""Initialization from a trained recognizer or language model."""

import dataclasses
from pathlib import Path
from typing import Any, Protocol

import cattrs
import jax
import jax.numpy as jnp

from ...core.runs import run_folder
from ..config.presets import CONFIGS
from ..config.run import DataConfig, SpeechConfig
from ..config.stored_config import upgrade_config
from ..config.transducer import TransducerConfig
from ..features import definition
from ..text import Vocabulary
from . import training_data

REGULARIZATION = {"dropout", "embedding_dropout", "dropconnect"}
SIZES = [f.name for f in dataclasses.fields(TransducerConfig) if f.name not in REGULARIZATION]


class Trained(Protocol):
    """A packed model, as its file gives it."""

    @property
    def model(self) -> Any:
        """The network, with its configuration and its policy."""
        ...

    @property
    def vocabulary(self) -> Vocabulary:
        """Its labels."""
        ...

    @property
    def params(self) -> Any:
        """Its variables, "params" among them."""
        ...


def settle(config: SpeechConfig, folder: str | Path, source: Any = None) -> SpeechConfig:
    """Resolves the options that a run leaves open, or restores them if it has begun.

    Args:
        config: the run.
        folder: its run folder.
        source: the recognizer that a new run starts from, if any.

    Returns:
        The run with its manifest's splits and, with `source`, the latter's sizes and vocabulary.

    Raises:
        ValueError: see `take_over`.
    """
    before = None if source is None else source.config.data
    data = training_data.as_begun(config.data, folder, before)
    config = dataclasses.replace(config, data=data)
    if not (Path(folder) / "config.json").exists():
        if source is None:
            return config
        check_characters(str(config.start_from), source.vocabulary)
        return take_over(config, source.config, "".join(source.vocabulary.characters))
    stored = upgrade_config(run_folder.read_config(folder))
    config = _with_length_as_begun(config, stored)
    if config.start_from is None or not data.letters or stored["start_from"] != config.start_from:
        return config
    return take_over(config, cattrs.structure(stored, SpeechConfig), data.letters)


def _with_length_as_begun(config: SpeechConfig, stored: dict[str, Any]) -> SpeechConfig:
    """Lets a run of `paper_swb300` resume with the fractions of the release that began it."""
    earlier = {"drop_fraction": 0.03, "insert_fraction": 0.05}
    length = config.augmentation.length_perturb
    is_preset = length == CONFIGS["paper_swb300"].config.augmentation.length_perturb
    if not is_preset or not isinstance(stored.get("augmentation"), dict):
        return config
    begun = stored["augmentation"].get("length_perturb", {})
    # Only runs of those releases lack the field `as_published`.
    if "as_published" in begun or not earlier.items() <= begun.items():
        return config
    length = dataclasses.replace(length, **earlier)
    augmentation = dataclasses.replace(config.augmentation, length_perturb=length)
    return dataclasses.replace(config, augmentation=augmentation)


def check_characters(name: str, vocabulary: Vocabulary) -> None:
    """Refuses a recognizer of subwords, since the commands label their corpora by characters."""
    if vocabulary.has_subwords:
        raise ValueError(
            f"{name} writes subwords, and this command takes only models of characters; open it "
            "in a script, with `gossamer.speech.load_trainable`."
        )


def take_over(config: SpeechConfig, source: SpeechConfig, letters: str) -> SpeechConfig:
    """The configuration of a run that starts from a trained recognizer, whose sizes it has.

    Args:
        config: the run.
        source: the recognizer's configuration, or the one with which this run began.
        letters: the recognizer's vocabulary.

    Returns:
        The run with the sizes, vocabulary, language and features of the recognizer.

    Raises:
        ValueError: if non-preset sizes or non-default features differ from the recognizer's.
    """
    presets = [preset.config.model for preset in CONFIGS.values()]
    asked: dict[str, tuple[Any, Any, str]] = {}
    if not any(_sizes(config.model) == _sizes(model) for model in presets):
        asked = {f"model.{name}": (config.model, source.model, name) for name in SIZES}
    for name in definition.FIELDS:
        if getattr(config.data, name) != getattr(DataConfig(), name):
            asked[f"data.{name}"] = config.data, source.data, name
    different = {
        f"--{option.replace('_', '-')}": (getattr(here, name), getattr(there, name))
        for option, (here, there, name) in asked.items()
        if getattr(here, name) != getattr(there, name)
    }
    if different:
        expected = ", ".join(f"`{name}` {there}" for name, (_, there) in different.items())
        given = ", ".join(str(here) for here, _ in different.values())
        raise ValueError(
            f"`--model {config.start_from}` has {expected}, got {given}; leave these options out, "
            "or train without `--model`."
        )
    model = dataclasses.replace(config.model, **_sizes(source.model))
    kept = {name: getattr(source.data, name) for name in definition.FIELDS}
    data = dataclasses.replace(config.data, letters=letters, **kept)
    return dataclasses.replace(config, model=model, data=data)


def _sizes(model: TransducerConfig) -> dict[str, Any]:
    return {name: getattr(model, name) for name in SIZES}


def _name_labels(vocabulary: Vocabulary) -> str:
    if vocabulary.has_subwords:
        return f"{len(vocabulary)} subwords"
    return repr("".join(vocabulary.characters))


def fit_parameters(name: str, source: Trained, vocabulary: Vocabulary, params: Any) -> Any:
    """The parameters of a trained model, after checking that they fit this run's network.

    Args:
        name: of the model, as `--model` has it.
        source: the model.
        vocabulary: labels of the run that starts from it.
        params: the parameters that this run would start from otherwise.

    Returns:
        The parameters of `source`, in float.

    Raises:
        ValueError: if the model has other labels or sizes, or is quantized.
    """
    if source.vocabulary != vocabulary:
        raise ValueError(
            f"`--model {name}` has another vocabulary than this run: "
            f"{_name_labels(source.vocabulary)} there, {_name_labels(vocabulary)} here; omit it, "
            "or change the corpus or, for a language model, `--labels-of`."
        )
    if source.model.policy is not None:
        raise ValueError(f"`--model {name}` is quantized; start from the float model.")
    trained = source.params["params"]
    if jax.tree.map(jnp.shape, trained) != jax.tree.map(jnp.shape, params):
        raise ValueError(
            f"`--model {name}` has parameters of other shapes; give the run its `--model.*` "
            f"options: {source.model.config}."
        )
    return trained
