"""Removes local paths and speakers from a model file that may be shared; its run folder has them.

A model recognizes its manifest by the record of its recordings. One from before release 0.12.0 has
no record, and a digest of the manifest in place of its path, so it is read by the rules the model
was trained with.
What the model needs, a frozen encoder or a lexicon, keeps a relative path or its base name. Within
its run folder, a model gets its paths back from `config.json`.

To hide a path is to replace it by a placeholder: `HIDDEN`, perhaps followed by that digest. A
manifest is a file that lists recordings and their transcripts. `trunk` names a frozen encoder, and
`start_from` the model from which a run was initialized.
"""

import contextlib
import dataclasses
import hashlib
import itertools
import json
import os
from pathlib import Path
from typing import Any

from . import bundled, hybrid_folder
from .run import DataConfig, SpeechConfig

HIDDEN = "(private)"  # the prefix of a placeholder for a path
_BUNDLED_CORPUS = "prompts"
_PUBLIC_FIELDS = "recordings", "segments", "by_samples"  # of each run in a record
# Encodings that a manifest may have had at training time. Releases up to 0.10.0 read code pages.
_EARLIER_ENCODINGS = "utf-8", "utf-8-sig", "utf-16", "cp1252", "cp1250", "cp1254"


def is_hidden(name: str | None) -> bool:
    """Whether a stored option is a placeholder for a removed path."""
    return name is not None and name.startswith(HIDDEN)


def hide_corpus(name: str) -> str:
    """Returns the placeholder for a corpus: a digest that any copy of it shares."""
    path = Path(name)
    if name == _BUNDLED_CORPUS or is_hidden(name):
        return name
    if path.is_dir():  # A folder is known by the names and sizes of its files.
        files = sorted(file for file in path.rglob("*") if file.is_file())
        listing = [(file.relative_to(path).as_posix(), file.stat().st_size) for file in files]
        content = json.dumps(listing).encode()
    elif path.is_file():
        content = path.read_bytes()
    else:
        return HIDDEN
    return _make_placeholder(content)


def stands_for(hidden: str, name: str) -> bool:
    """Whether the placeholder `hidden` was made from the corpus at the path `name`.

    An editor may have saved the manifest as UTF-8 since, which changes its digest. So its text is
    also hashed in each encoding and with each kind of line end that it may have had before.
    """
    if not os.path.exists(name):
        return False
    if hidden == hide_corpus(name):
        return True
    try:
        text = Path(name).read_bytes().decode("utf-8-sig")
    except (OSError, UnicodeDecodeError):  # a folder, or no text
        return False
    unix_text = text.replace("\r\n", "\n")
    windows_text = unix_text.replace("\n", "\r\n")
    for variant, encoding in itertools.product({text, unix_text, windows_text}, _EARLIER_ENCODINGS):
        with contextlib.suppress(UnicodeEncodeError):
            if hidden == _make_placeholder(variant.encode(encoding)):
                return True
    return False


def hide_data(data: DataConfig) -> DataConfig:
    """Returns data options without the path of their corpus, and without its speakers."""
    if not data.learned or data.corpus == _BUNDLED_CORPUS:
        corpus = hide_corpus(data.corpus)
    else:  # A digest would let someone who has the rest of the manifest try out speakers' names.
        corpus = HIDDEN
    return dataclasses.replace(data, corpus=corpus, learned=hide_speakers(data.learned))


def hide_speakers(record: str) -> str:
    """Returns a record of `corpora.learned` with only what it tells about recordings."""
    runs = [
        {field: run[field] for field in _PUBLIC_FIELDS if field in run}
        for run in json.loads(record or "[]")
    ]
    return json.dumps(runs, separators=(",", ":")) if runs else ""


def hide_transducer(config: SpeechConfig) -> SpeechConfig:
    """Returns a transducer's configuration without local paths, for its model file."""
    trunk = config.model.trunk
    if trunk:  # The model needs its frozen encoder, so that path is only shortened.
        trunk = _shorten(trunk)
    alternatives = config.label_noise.alternatives  # a file of n-best lists, for training only
    if alternatives:
        alternatives = HIDDEN
    start_from = config.start_from
    is_bundled = start_from in bundled.shipped()  # such a name is no local path
    if start_from and not is_bundled:
        start_from = HIDDEN
    return dataclasses.replace(
        config,
        data=hide_data(config.data),
        model=dataclasses.replace(config.model, trunk=trunk),
        label_noise=dataclasses.replace(config.label_noise, alternatives=alternatives),
        start_from=start_from,
    )


def hide_hybrid_run(stored: dict[str, Any], data: DataConfig) -> dict[str, Any]:
    """Returns the configuration of a hybrid (HMM) recognizer without local paths, for an export.

    Args:
        stored: the parsed `config.json` of its run.
        data: its data options, whose `corpus` is a placeholder already.
    """
    start_from = stored.get("start_from")
    # "learned" holds the hashes of the training recordings, see `corpora.learned`.
    return stored | {
        "data": stored["data"] | {"corpus": data.corpus, "learned": ""},
        "lexicon": _shorten(stored["lexicon"]),
        "start_from": HIDDEN if start_from else start_from,
        "run": None,
    }


def restore_data(data: DataConfig, model_file: str | os.PathLike[str]) -> DataConfig:
    """Returns the data options of a model with their corpus, if its file lies in its run."""
    if not is_hidden(data.corpus):
        return data
    corpus = _read_run(model_file).get("data", {}).get("corpus", data.corpus)
    return dataclasses.replace(data, corpus=corpus)


def restore_transducer(config: SpeechConfig, model_file: str | os.PathLike[str]) -> SpeechConfig:
    """Returns the configuration of a transducer with its paths, if its file lies in its run."""
    run = _read_run(model_file)
    model, noise = config.model, config.label_noise
    trunk = run.get("model", {}).get("trunk")
    # The frozen encoder's path was shortened, not hidden; restore it only if it is the same one.
    if trunk is not None and _shorten(trunk) == model.trunk:
        model = dataclasses.replace(model, trunk=trunk)
    if is_hidden(noise.alternatives):
        alternatives = run.get("label_noise", {}).get("alternatives", HIDDEN)
        noise = dataclasses.replace(noise, alternatives=alternatives)
    start_from = config.start_from
    if is_hidden(start_from):
        start_from = run.get("start_from", HIDDEN)
    data = restore_data(config.data, model_file)
    return dataclasses.replace(
        config, data=data, model=model, label_noise=noise, start_from=start_from
    )


def _make_placeholder(content: bytes) -> str:
    return f"{HIDDEN} {hashlib.sha256(content).hexdigest()[:16]}"


def _shorten(name: str) -> str:
    """Returns the base name of a path that leads out of the project; other paths stay."""
    path = Path(name)
    return path.name if path.is_absolute() or ".." in path.parts else name


def _read_run(model_file: str | os.PathLike[str]) -> dict[str, Any]:
    """Reads the `config.json` of the run that contains a model file; empty outside a run."""
    path = Path(model_file)
    if path.name not in (bundled.PACKED, hybrid_folder.PACKED):
        return {}
    try:
        stored = json.loads(path.with_name("config.json").read_bytes())
    except (OSError, ValueError):
        return {}
    is_speech_run = isinstance(stored, dict) and isinstance(stored.get("data"), dict)
    # Only the data options of a transducer's or a hybrid's run have length buckets.
    return stored if is_speech_run and "buckets" in stored["data"] else {}
