"""What the runs that fine-tune Whisper and Parakeet share: all that is not the network."""

import collections
import functools
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.tree_util import Partial

from ....core.runs import data_digest
from ....core.training import host_memory, runner
from ....core.training.step import Loss
from ...config.fine_tuning_folder import ADAPTERS
from ...config.parakeet import ParakeetRun
from ...config.run import OptimizerConfig, SpeechConfig
from ...config.whisper import WhisperRun
from ...corpora import alternatives
from ...corpora.corpus import Corpus
from ...hub import model_cache
from ...training import held_out, older_lengths, recipe, written_corpus
from ...training.perturbation import TokenLogits
from ...training.written_corpus import Written
from .. import transducer
from . import adapters
from .adapters import Params
from .window_batches import Examples, Hearing, WindowBatches

Run = WhisperRun | ParakeetRun
Lists = Mapping[str, Sequence[str]]  # the n-best texts of recordings, by their names

_LEAST_STEPS = 50
_VALIDATED = 200  # development recordings, at most


class TunableRecognizer(NamedTuple):
    """A pretrained recognizer as it is trained; a *table* has the token of each label."""

    params: Params  # those that are trained, as they begin
    tokens: written_corpus.TextTokenizer
    prefix: Callable[[str], tuple[int, ...]]  # the tokens before the text of a named recording
    hear: Hearing
    make_loss: Callable[[np.ndarray, SpeechConfig, TokenLogits | None], Loss]  # given the table
    # (table, variables, batch, input labels) -> the loss of each row, and its number of tokens
    sum_losses: Callable[..., tuple[jax.Array, jax.Array]]
    learning_rate: float  # unless the run names one
    save: Callable[[Params], None]  # writes the model for transformers, given what was trained
    saves_memory: bool = False  # see `runner.Task`; the loss and `sum_losses` are then a `Partial`


def fine_tune(
    config: Run, folder: Path, network: TunableRecognizer, written: Written, lists: Lists
) -> None:
    """Trains in an opened run folder from its last checkpoint on, and writes the results."""
    held_out.keep_record(folder, held_out.describe_run(folder, written.corpus, config.start_from))
    spelled, lists = written_corpus.as_labels(written.corpus, lists, network.tokens)

    def examples(split: str) -> Examples:
        names = [row.name for row in written.rows[split]]
        return Examples(
            getattr(spelled, split),
            [*map(network.prefix, names)],
            spelled.vocabulary,
            network.hear,
            [lists.get(name, ()) for name in names if split == "train"],
        )

    task = _make_task(config, network, spelled, examples, folder)
    with host_memory.releasing_after_compiles():
        trained = runner.train(task, config, folder, keep=1)
    params = trained.model.params["params"]
    params = adapters.interpolate(network.params, params, config.interpolation)
    if network.saves_memory:  # its weights in float need the memory of the compiled steps
        jax.clear_caches()
        host_memory.release_freed_memory()

    def save() -> None:
        if config.rank:
            model_cache.write(folder / ADAPTERS, params)
        network.save(params)

    runner.write_result(folder / "result.json", {"steps": task.num_steps}, trained.seconds)
    runner.write_once(save)


def read_alternatives(config: Run, written: Written) -> Lists:
    """Reads the n-best lists of the training recordings by name; none without n-best smoothing."""
    path = config.label_noise.alternatives
    if not config.label_noise.nbest or path is None:
        return {}
    all_lists = alternatives.read(path)
    if lists := {
        row.name: all_lists[row.name] for row in written.rows["train"] if row.name in all_lists
    }:
        return lists
    raise ValueError(f"{path} lists no training recording; create it with `gossamer alternatives`.")


def digest_data(config: Run, written: Written, lists: Lists) -> data_digest.Digests:
    """Digests what a resumed run must find unchanged of its data."""
    parts: dict[str, Any] = {"n-best lists": lists.values()}
    for name in written.rows:
        split = getattr(written.corpus, name)
        parts[f"{name} recordings"] = zip(split.texts, split.seconds, strict=True)
    rows = [row for listed in written.rows.values() for row in listed]
    found = data_digest.digest(parts)
    return older_lengths.accept(found, config.folder, config.data.table_rules, lambda: rows)


def _make_task(
    config: Run,
    network: TunableRecognizer,
    spelled: Corpus,
    examples: Callable[[str], Examples],
    folder: Path,
) -> runner.Task:
    """Makes the batches, loss, optimizer and validation of a run; prints how much it will train."""
    batches = WindowBatches(
        examples("train"), config.data, num_learners=config.learners.number, seed=config.seed
    )
    options = config.optimizer
    steps = options.steps or max(_LEAST_STEPS, batches.count_steps(options.epochs))
    minutes = spelled.train.seconds[batches.usable].sum() / 60
    number = sum(x.size for x in jax.tree.leaves(network.params))
    runner.console().out(
        f"Training {number:,} parameters for {steps} steps on {len(batches.usable)} of "
        f"{len(spelled.train)} recordings ({minutes:.1f} minutes).",
        highlight=False,
    )
    transducer.report_deletions(config.augmentation)
    speech = SpeechConfig(
        augmentation=config.augmentation,
        label_noise=config.label_noise,
        optimizer=OptimizerConfig(
            steps=steps,
            peak_learning_rate=options.peak_learning_rate or network.learning_rate,
            warmup=options.warmup,
            weight_decay=options.weight_decay,
            clip_norm=options.clip_norm,
        ),
        learners=config.learners,
        compression=config.compression,
        seed=config.seed,
    )
    table = written_corpus.token_table(spelled.vocabulary, network.tokens)
    sampler = transducer.sampling_model(speech, spelled, folder / transducer.LANGUAGE_MODEL)
    validates = config.validate_every and len(spelled.dev)
    return recipe.make_task(
        speech,
        loss=network.make_loss(table, speech, sampler),
        params={"params": network.params},
        batches=batches,
        validate=_validation(config, network, table, examples("dev")) if validates else None,
        validate_every=config.validate_every or None,
        varying_shapes=len(config.data.windows) > 1,
        saves_memory=network.saves_memory,
    )


def _validation(
    config: Run, network: TunableRecognizer, table: np.ndarray, dev: Examples
) -> Callable[[runner.Model], dict[str, float]]:
    """Measures the loss for each token of the development recordings, without regularizers."""
    # As an argument, a `Partial` keeps its frozen weights out of the program of each window.
    function = network.sum_losses if network.saves_memory else Partial(network.sum_losses)
    jitted = jax.jit(lambda function, x, batch: function(table, x, batch, batch["labels"]))
    sum_losses = functools.partial(jitted, function)
    seconds, texts = dev.utterances.seconds, dev.utterances.texts
    windows, members = sorted({*config.data.windows, 30.0}), collections.defaultdict(list)
    for index in range(0, len(texts), -(-len(texts) // _VALIDATED)):
        members[next(window for window in windows if window >= seconds[index])].append(index)

    def validate(model: runner.Model) -> dict[str, float]:
        total = np.zeros(2)
        for window, indices in members.items():
            size, length = int(30 // window), max(len(texts[i]) for i in indices)
            for first in range(0, len(indices), size):
                rows = [[i] for i in np.resize(indices[first:], size).tolist()]
                losses, counts = np.array(sum_losses(model.params, dev.read(rows, window, length)))
                total += losses[: len(indices) - first].sum(), counts[: len(indices) - first].sum()
        return {"loss": total[0] / total[1]}

    return validate
