"""Resolves the paths in a stored run's configuration, from any working directory.

A transducer's trunk is the frozen encoder of another model, which computes its input features.
"""

import dataclasses
import os
from pathlib import Path
from typing import Any

from ...core.models import hub_names
from .run import SpeechConfig

# Corpora, lexicons and models that are no paths, even if a folder beside the run has their name.
_NAMES = {"prompts", "italian", "italian-long", "cmu", "graphemic", "english"}
_NAMES |= hub_names.SHORT_NAMES.keys()


def find(name: str, run: str | os.PathLike[str], *, is_model: bool = False) -> str:
    """Locates a path that a run has stored, which may be relative to another working directory.

    Args:
        name: the corpus, lexicon or model as it was typed. A built-in name, such as "prompts",
            is returned unchanged, and so is a path that cannot be found.
        run: the run's folder, or a file in it.
        is_model: whether `name` is a model, which unlike data may be the folder of another run.
    """
    if name in _NAMES or not os.path.exists(run):  # `run` may be the name of a bundled model
        return name
    from ...core.runs import data_paths  # imports JAX, which the bundled models start without

    folder = Path(run).parent if os.path.isfile(run) else run
    return data_paths.find(name, folder, is_model=is_model)


def find_corpus[Data](data: Data, run: str | os.PathLike[str]) -> Data:
    """Returns the data options of a run, with a `corpus` that is valid in the working folder."""
    options: Any = data
    return dataclasses.replace(options, corpus=find(options.corpus, run))


def find_all(config: SpeechConfig, run: str | os.PathLike[str]) -> SpeechConfig:
    """Returns a transducer's configuration with its corpus and frozen encoder paths resolved."""
    return dataclasses.replace(find_trunk(config, run), data=find_corpus(config.data, run))


def find_trunk(config: SpeechConfig, run: str | os.PathLike[str]) -> SpeechConfig:
    """Returns a transducer's configuration with the path of any frozen encoder resolved."""
    name = config.model.trunk  # the frozen encoder
    if name is None or os.path.exists(name):  # its digest is checked later
        return config
    model = dataclasses.replace(config.model, trunk=find(name, run, is_model=True))
    return dataclasses.replace(config, model=model)
