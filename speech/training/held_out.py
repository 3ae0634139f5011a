"""The rows on which a recognizer may be scored: none that it has learned, in any of its runs.

A run keeps its record (see `corpora.learned`) as `learned.json`, and the file of a transducer or a
hybrid has it as ``data.learned``, without the speakers. Of a model from before release 0.12.0, only
digests of its whole manifest or of its splits are known.
"""

import dataclasses
import json
from pathlib import Path

import cattrs

from ...core.files import whole_file
from ...core.guards import user_warnings
from ...core.quantization.files import packed_file
from ...core.runs import data_digest
from ...core.training import runner
from ..config import (
    bundled,
    fine_tuning_folder,
    hybrid_folder,
    packed_module,
    private_paths,
    stored_paths,
)
from ..config.run import DataConfig, SpeechConfig
from ..config.stored_config import upgrade_config
from ..corpora import learned
from ..corpora.corpus import Corpus
from ..runtime.transcriber import folder as exported
from . import training_data

FILE = "learned.json"
_Model = str | Path


def read_record(model: _Model) -> str:
    """Reads what a run, an export or a model file has learned; empty if it does not tell."""
    path = Path(model)
    if path.name == fine_tuning_folder.MODEL and fine_tuning_folder.find_network(path.parent):
        path = path.parent
    if (path / FILE).is_file():
        return (path / FILE).read_text(encoding="utf-8")
    if (path / exported.MANIFEST).is_file():
        return json.loads((path / exported.MANIFEST).read_bytes()).get("learned", "")
    data = _read_data(path)
    return "" if data is None else _add_speakers(data.learned, path)


def recover_record(model: _Model, name: str) -> str:
    """Returns the record of a transducer or a hybrid without one, if `name` is its own manifest.

    Raises:
        ValueError: see `check_same_splits`.
    """
    data = _read_data(Path(model))
    if data is None or not training_data.is_same_list(data.corpus, name):
        return ""
    return learned.describe(load(SpeechConfig(data=data), name, model).find_sources())


def describe_run(folder: Path, corpus: Corpus, *origins: _Model | None) -> str:
    """Returns the record of a run, as it was when the run began.

    Args:
        folder: the run folder, which need not exist yet.
        corpus: the run's data.
        *origins: the models whose weights it starts from; None is ignored.
    """
    if (folder / FILE).exists():
        return read_record(folder)
    inherited = [_inherit(origin, corpus) for origin in origins if origin is not None]
    return learned.join(*inherited, learned.describe(corpus.find_sources()))


def keep_record(folder: Path, record: str) -> None:
    """Writes the record into an opened run folder, unless it is empty or already there."""
    if record and runner.is_missing(folder / FILE):
        runner.write_once(lambda: whole_file.write_text(folder / FILE, record))


def divide(corpus: Corpus, record: str) -> Corpus | None:
    """Moves all that a model has learned into `train`; None if its record knows no recording."""
    sources = corpus.find_sources() if record else []
    splits = learned.assign_splits(record, sources, has_splits=corpus.has_splits)
    if splits is None:
        return None
    divided = corpus.with_splits(splits)
    if corpus.has_splits and (number := len(corpus.test) - len(divided.test)):
        user_warnings.log(
            f"{corpus.name}: {number} of the {len(corpus.test)} test rows are not scored, since "
            "the model has learned their recordings or their speakers."
        )
    return divided


def check_test(corpus: Corpus) -> None:
    """Refuses a corpus in which `divide` has left nothing to score."""
    if not len(corpus.test):
        raise ValueError(
            f"{corpus.name} has no test recordings that are new to the model, which has learned "
            "their audio or their speakers; add recordings of other speakers to its test split."
        )


def load(config: SpeechConfig, name: str | None, folder: _Model) -> Corpus:
    """Opens a corpus to score a transducer or a hybrid on.

    Args:
        config: what the recognizer was trained with, as its file tells.
        name: the corpus; None for the recognizer's own.
        folder: the recognizer's run folder, or else its file.

    Returns:
        The corpus. All of it is the test split if it has no splits, and is new to the recognizer.

    Raises:
        ValueError: if the manifest cannot be read, or its held-out rows cannot be told.
    """
    data = config.data
    if name is not None:
        data = dataclasses.replace(training_data.with_corpus(data, name), letters=None)
    corpus = training_data.load_corpus(dataclasses.replace(config, data=data))
    is_own = name is None or training_data.is_same_list(config.data.corpus, name)
    digests = training_data.digest(corpus, config.model.trunk)
    if name is None:
        data_digest.tell(folder, digests)
    if (divided := divide(corpus, _add_speakers(config.data.learned, Path(folder)))) is not None:
        if corpus.has_splits and len(corpus.test):
            check_test(divided)
        return divided
    if is_own:
        check_same_splits(folder, corpus, digests)
    if corpus.has_splits or is_own or _keeps_splits(folder, digests):
        return corpus
    if not config.data.learned and Path(folder).exists() and config.data.corpus != "prompts":
        user_warnings.log(
            f"{folder} has no record of its training recordings. If {corpus.name} lists any of "
            "them, the score is too good; mark the new ones as `test` in a column `split`."
        )
    return corpus.as_test()


def check_same_splits(folder: _Model, corpus: Corpus, digests: data_digest.Digests) -> None:
    """Refuses a run's own manifest if no record applies, and its rows may have changed splits.

    Args:
        folder: of the run.
        corpus: its manifest, as it is now.
        digests: of the splits of `corpus`, named as in the run's `data.json`.
    """
    if corpus.has_splits or not data_digest.read(folder) or _keeps_splits(folder, digests):
        return
    raise ValueError(
        f"{corpus.name} has changed since the run in {folder} was trained, and the run cannot tell "
        "which of its rows it has learned. Put the manifest back as it was, or mark rows that are "
        "new to the model as `test` in a column `split`."
    )


def _add_speakers(record: str, model: Path) -> str:
    """Returns the record of a model's file with its speakers, if the file lies in its run."""
    kept = (model if model.is_dir() else model.parent) / FILE
    if not (record and kept.is_file()):
        return record
    with_speakers = kept.read_text(encoding="utf-8")
    return with_speakers if private_paths.hide_speakers(with_speakers) == record else record


def _inherit(origin: _Model, corpus: Corpus) -> str:
    """Reads the record of the model that a run on `corpus` starts from; says if it lacks one."""
    record, data = read_record(origin), _read_data(Path(origin))
    is_users = data is not None and data.corpus != "prompts" and data_digest.read(origin)
    if not record and is_users and not _keeps_splits(origin, training_data.digest(corpus)):
        user_warnings.log(
            f"{origin} has no record of its training recordings. If {corpus.name} holds out any of "
            "them, the score is too good; mark them as `train` in a column `split`."
        )
    return record


def _keeps_splits(folder: _Model, digests: data_digest.Digests) -> bool:
    """Whether a run's training split or its test split is unchanged; either keeps them apart."""
    kept = data_digest.read(folder)
    names = "training recordings", "train recordings", "test recordings"
    return any(name in kept and kept[name] == digests.get(name) for name in names)


def _read_data(model: Path) -> DataConfig | None:
    """Reads the data options from the file of a transducer or a hybrid; None for other models."""
    if (description := packed_module.read_description(model)) is not None:
        return description.data
    for file in (model, model / bundled.PACKED, model / hybrid_folder.PACKED):
        header = packed_file.read_header(file)
        kind = header.get("format", "")
        if kind.startswith("gossamer-recognizer-"):
            stored = json.loads(header["config"])
        elif kind.startswith("gossamer-hybrid-"):
            stored = {"data": json.loads(header["data"])}
        else:
            continue
        data = cattrs.structure(upgrade_config(stored)["data"], DataConfig)
        return stored_paths.find_corpus(private_paths.restore_data(data, file), file)
    return None
