"""Training data of a run, as batches of all learners or of each one.

Options left open (the language, how the manifest is split, buckets for long recordings) are
resolved when a run begins, and stored in its configuration. `as_begun` restores them on resuming.
"""

import contextlib
import dataclasses
import functools
import io
import math
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import cattrs

from ...core.files.table_rules import CURRENT_RULES, TableRules
from ...core.runs import data_digest, run_folder
from ...core.training.readers import count_readers
from ..config import private_paths
from ..config.run import DataConfig, SpeechConfig
from ..config.stored_config import upgrade_config
from ..corpora import alternatives, corpus, manifest_file
from ..corpora.corpus import Corpus, Utterances
from ..corpora.list_formats import Columns
from ..corpora.opening import SPLIT_BY, open_data
from ..corpora.records import Row
from ..corpora.synthetic import splicing
from ..runtime import trunk
from ..scoring.numerals import Reference
from ..text import has_numerals, remove_marks
from . import loader, older_lengths, sides
from .batch_reading import Encode

GROWTH = 1.5  # of the seconds from one added bucket to the next, at most
FASTEST = 1.5  # times a bucket's characters per second; more suggests a wrong text
SPLICE_REPEATS = 4  # passes over the recordings before the same spliced sentences come again


def load_corpus(config: SpeechConfig) -> Corpus:
    """Opens `data.corpus`, ``prompts`` or a manifest; raises `ValueError` if it cannot be read."""
    data = open_data(config.data)
    is_by_side = config.data.normalization == "side"
    return sides.with_moments(data, config.data.num_filters) if is_by_side else data


def check_sides(config: SpeechConfig) -> None:
    """Refuses normalization by sides for rows that have several, or no log-mel energies."""
    data = config.data
    is_spliced = data.spliced and data.corpus == "prompts"
    if data.normalization == "side" and (data.join_probability or is_spliced or config.model.trunk):
        raise ValueError(
            "`data.normalization` side needs one recording in a row, and no frozen encoder; add "
            "`--data.join-probability 0 --data.spliced 0`, and leave out `--model.trunk`."
        )


def load_rows(config: SpeechConfig, written: dict[str, Columns] | None = None) -> list[Row]:
    """The manifest rows of a run's corpus: one for each utterance, and any that were skipped.

    `written` collects a manifest's columns as they are in the file, by the names of the rows.

    Raises:
        ValueError: if the manifest cannot be read.
    """
    if config.data.corpus == "prompts":
        return corpus.prompt_rows()
    return manifest_file.read(
        config.data.corpus,
        language=config.data.language,
        split_seed=0,
        written=written,
        skipped=[] if config.data.on_error == "skip" else None,
        split_by=config.data.split_by or SPLIT_BY,
        rules=config.data.table_rules,
    )


def find_numerals(config: SpeechConfig, utterances: Utterances) -> dict[int, str]:
    """Finds the texts with numerals or symbols, which the speaker may have read in another way.

    Returns:
        Those texts as the run's manifest has them, by their index in `utterances`.
    """
    written: dict[str, Columns] = {}
    with contextlib.redirect_stderr(io.StringIO()):  # loading the corpus gave its notices already
        load_rows(config, written)
    texts = {name: remove_marks(str(columns["text"])) for name, columns in written.items()}
    names = [name for name, text in texts.items() if has_numerals(text)]
    if not names:  # then no audio needs to be loaded for the names
        return {}
    data = config.data
    language = data.language or manifest_file.find_language(data.corpus, data.table_rules) or "en"
    by_name = {
        name: Reference(texts[name], manifest_file.choose_language(written[name], language))
        for name in names
    }
    return {i: by_name[x.name] for i, x in enumerate(utterances) if x.name in by_name}


def as_begun(data: DataConfig, folder: str | Path, source: DataConfig | None = None) -> DataConfig:
    """The data options, with those left open resolved as when the run in `folder` began.

    Args:
        data: the options.
        folder: the run folder; a new run splits manifests by speakers.
        source: of the recognizer that a new run starts from; a shared manifest is split alike, so
            that no training data is tested on.
    """
    kept = source if source is not None and is_same_list(source.corpus, data.corpus) else None
    if kept is not None and kept.table_rules >= TableRules.V0_11 and kept.split_by != "texts":
        # Later rules read numerals and videos better, but move no speaker to another split.
        kept = dataclasses.replace(kept, table_rules=CURRENT_RULES)
    if (Path(folder) / "config.json").exists():
        stored = upgrade_config(run_folder.read_config(folder)).get("data")
        if not isinstance(stored, dict) or "buckets" not in stored:
            return data  # another kind of run, which is refused
        kept = cattrs.structure(stored, DataConfig)
        if kept.buckets[: len(data.buckets)] == data.buckets:
            data = dataclasses.replace(data, buckets=kept.buckets)
        data = dataclasses.replace(data, letters=data.letters or kept.letters)
    begun = kept or DataConfig()
    language = data.language or begun.language
    if language is None and data.corpus != "prompts":
        language = manifest_file.find_language(data.corpus, begun.table_rules)
    return dataclasses.replace(
        data,
        language=language or (source or data).text_language,
        split_by=data.split_by or begun.split_by or SPLIT_BY,
        table_rules=begun.table_rules,
        whole_recordings=begun.whole_recordings,
        rounds_samples=begun.rounds_samples,
    )


def with_corpus(data: DataConfig, name: str) -> DataConfig:
    """The data options of a run for any corpus; only its own is read by the rules it began with."""
    if is_same_list(data.corpus, name):
        return dataclasses.replace(data, corpus=name)
    return dataclasses.replace(data, corpus=name, table_rules=CURRENT_RULES, whole_recordings=True)


def is_same_list(one: str, other: str) -> bool:
    """Whether two options name the same corpus; the first may be that of a shared model."""
    if private_paths.is_hidden(one):
        return private_paths.stands_for(one, other)
    return one == other or Path(one).resolve() == Path(other).resolve()


def fit_buckets(config: Any, data: Corpus) -> Any:
    """Adds buckets for recordings or texts that exceed the last one, at equal audio per batch.

    Args:
        config: a run of transducers or hybrids; with `data.on_error` "skip" it stays as it is.
        data: its corpus.

    Returns:
        The run, with buckets for all recordings.
    """
    seconds, rows = config.data.buckets[-1]
    needed = [0.0, *data.train.seconds, *data.dev.seconds]
    if isinstance(config, SpeechConfig):  # whose buckets also bound the labels
        for split in (data.train, data.dev):
            usual = (len(text) / loader.LABELS_PER_SECOND for text in split.texts)
            needed += map(min, usual, FASTEST * split.seconds)
    growth = max(needed) / seconds
    if growth <= 1 or config.data.on_error == "skip":
        return config
    unit = config.learners.number * config.optimizer.microbatches
    parts = math.ceil(math.log(growth, GROWTH))
    bounds = [math.ceil(2 * seconds * growth ** (n / parts)) / 2 for n in range(1, parts + 1)]
    more = [
        (bound, max(1, int(rows * seconds / bound / unit)) * unit)
        for bound in dict.fromkeys(bounds)
    ]
    buckets = (*config.data.buckets, *(bucket for bucket in more if bucket[0] > seconds))
    return dataclasses.replace(config, data=dataclasses.replace(config.data, buckets=buckets))


def check(config: SpeechConfig, data: Corpus) -> None:
    """Validates the data of a transducer run before its folder is created.

    Raises:
        ValueError: if a split is empty, or options or recordings cannot make batches.
    """
    if missing := [name for name in ("train", "dev", "test") if not len(getattr(data, name))]:
        raise ValueError(
            f"`data.corpus` {config.data.corpus} has no recordings for {' and '.join(missing)}; "
            "name some in its column `split`, or leave that column out and list three or more."
        )
    if config.label_noise.top_k >= len(data.vocabulary):
        raise ValueError(
            f"`label_noise.top_k` must be at most the corpus's {len(data.vocabulary) - 1} "
            f"characters, got {config.label_noise.top_k}."
        )
    learner_batches(config, data)


def digest(data: Corpus, trunk_name: str | None = None) -> data_digest.Digests:
    """Digests of a run's data: texts and lengths in order, labels, and the frozen encoder."""
    parts: dict[str, Any] = {"vocabulary": data.vocabulary.pieces}
    if trunk_name is not None:
        parts["trunk"] = [trunk.find(trunk_name).digest]
    for name, split in {"training": data.train, "dev": data.dev, "test": data.test}.items():
        parts[f"{name} recordings"] = zip(split.texts, split.seconds, strict=True)
    return data_digest.digest(parts)


def digest_for_run(config: SpeechConfig, data: Corpus, folder: str | Path) -> data_digest.Digests:
    """The digests with which the run in `folder` begins or resumes."""
    found = digest(data, config.model.trunk)
    return older_lengths.accept(found, folder, config.data.table_rules, lambda: load_rows(config))


def batches_for(config: SpeechConfig, data: Corpus) -> Any:
    """The batches of a run in the form its learners need, see `core.training.task.Task`."""
    if config.learners.engine == "ray":
        return RemoteBatches.of(config)
    read = learner_batches if config.learners.asynchronous else training_batches
    return read(config, data)


def training_batches(config: SpeechConfig, data: Corpus) -> Iterator[Any]:
    """The endless batches of a run, with a resumable position."""
    utterances, readers = training_utterances(config, data), count_readers(config.learners.readers)
    return loader.batches(utterances, data.vocabulary, num_threads=readers, **_options(config))


def learner_batches(config: SpeechConfig, data: Corpus) -> Callable[[int, int], loader.Batch]:
    """``(learner, step) -> batch``: the rows of each learner in `training_batches`."""
    return loader.shards(training_utterances(config, data), data.vocabulary, **_options(config))


@dataclasses.dataclass(frozen=True)
class RemoteBatches:
    """`learner_batches` for another process, which opens the corpus itself at the first call.

    Attributes:
        config: the run; the paths of a manifest and of alternatives must be valid there.
    """

    config: SpeechConfig

    @classmethod
    def of(cls, config: SpeechConfig) -> "RemoteBatches":
        """The batches of a run, with its paths made absolute."""
        data, noise = config.data, config.label_noise
        if data.corpus != "prompts":
            data = dataclasses.replace(data, corpus=str(Path(data.corpus).resolve()))
        if noise.alternatives is not None:
            path = str(Path(noise.alternatives).resolve())
            noise = dataclasses.replace(noise, alternatives=path)
        return cls(dataclasses.replace(config, data=data, label_noise=noise))

    def __call__(self, learner: int, step: int) -> loader.Batch:
        """The batch of a learner's step."""
        return _open_batches(self.config)(learner, step)


@functools.lru_cache(maxsize=1)
def _open_batches(config: SpeechConfig) -> Callable[[int, int], loader.Batch]:
    return learner_batches(config, load_corpus(config))


def training_utterances(config: SpeechConfig, data: Corpus) -> Utterances:
    """The training split, with spliced sentences if the run has any."""
    if config.data.spliced == 0 or not data.train_words:
        return data.train
    return splicing.splice(
        data.train,
        data.train_words,
        number=int(config.data.spliced * SPLICE_REPEATS * len(data.train)),
        repeats=SPLICE_REPEATS,
        seed=config.seed,
    )


def trunk_encoder(config: SpeechConfig) -> Encode | None:
    """The frozen encoder's function, if the run has one; cached unless waveforms are augmented.

    Raises:
        ValueError: if `model.trunk` is unknown, or options do not suit it.
    """
    if config.model.trunk is None:
        return None
    encoder, data = trunk.find(config.model.trunk), config.data
    if data.sample_rate != encoder.sample_rate:
        raise ValueError(
            f"`data.sample_rate` must be that of the trunk, {encoder.sample_rate}, got "
            f"{data.sample_rate}."
        )
    if config.augmentation.sequence_noise.probability:
        raise ValueError(
            "`augmentation.sequence_noise` adds mel energies, which a transducer on a frozen "
            "encoder (`model.trunk`) does not see; set its probability to 0."
        )
    varies = {*data.speed, *data.tempo} != {1} or data.join_probability or data.spliced
    return encoder.encode if varies else encoder.recall


def _options(config: SpeechConfig) -> dict[str, Any]:
    """The keyword arguments of `loader.batches` and `loader.shards` for a run."""
    noise = config.label_noise
    regularizers = noise, config.augmentation.length_perturb
    is_scheduled = any(part.start_step or part.stop_step is not None for part in regularizers)
    return {
        "alternatives": alternatives.read(noise.alternatives or "") if noise.nbest else None,
        "with_step": noise.scheduled_sampling > 0 or is_scheduled,
        "encode": trunk_encoder(config),
        "sample_rate": config.data.sample_rate,
        "buckets": config.data.buckets,
        "on_error": config.data.on_error,
        "num_learners": config.learners.number,
        "seed": config.seed,
        "speed": config.data.speed,
        "tempo": config.data.tempo,
        "join_probability": config.data.join_probability,
        "replicas": config.data.replicas,
        "shortest_first": config.data.shortest_first,
    }
