"""Fine-tuning of Whisper in a run folder; `config.whisper_folder` lists its files."""

import collections
import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ...core.runs import data_digest, run_folder
from ...core.training import runner
from ..config.run import OptimizerConfig, SpeechConfig
from ..config.whisper import WhisperRun
from ..config.whisper_folder import ADAPTERS, MODEL, PACKED
from ..corpora import alternatives
from ..corpora.corpus import Corpus
from ..hub.whisper_files import Checkpoint, QuantizedCheckpoint, open_checkpoint
from ..training import recipe
from ..training.whisper import token_loss, trainable_weights, written_corpus
from ..training.whisper.trainable_weights import Trainables
from ..training.whisper.window_batches import Examples, WindowBatches
from ..whisper import quantized_weights
from ..whisper.tokens import Tokens
from . import transducer, whisper_report

_LEAST_STEPS = 50
_RATES = {True: 1e-3, False: 3e-5}  # by whether adapters are trained
_VALIDATED = 200  # development recordings, at most
_DETECTED = 12  # recordings that tell the language


def train(config: WhisperRun) -> Path:
    """Trains, or resumes an interrupted run; `gossamer.speech.load` opens the folder it returns.

    Raises:
        ValueError: if an option is out of range, the folder belongs to another run, or the model or
            the list is unusable.
        FloatingPointError: if training diverged.
    """
    folder = Path(config.run or "runs/whisper")
    config.check()
    if config.quantize and not config.rank:
        raise ValueError("`--quantize` trains adapters on 4-bit weights; leave out `--rank 0`.")
    runner.check_run(config, folder)
    checkpoint = dataclasses.replace(open_checkpoint(config.start_from), packed=())
    if isinstance(checkpoint, QuantizedCheckpoint):
        raise ValueError(
            f"{checkpoint.name}: has no float weights to train; start from its original."
        )
    tokens = Tokens(checkpoint)
    written = written_corpus.load(written_corpus.as_begun(config.data, folder), tokens)
    lists = _read_alternatives(config, written)
    languages = _settle_languages(config, written, tokens)
    runner.open_run(config, folder, _digest(config, checkpoint, written, languages, lists))
    if (folder / MODEL).exists():
        return folder
    run_folder.note_revisions(folder, checkpoint.describe_revisions())
    checkpoint.find_processor()  # downloads them now, not after hours
    trainables = _open_trainables(config, checkpoint, tokens, folder)
    spelled, lists = written_corpus.as_labels(written.corpus, lists, tokens)

    def examples(split: str) -> Examples:
        names = [row.name for row in written.rows[split]]
        return Examples(
            getattr(spelled, split),
            [tuple(tokens.prefix(languages[name], translate=tokens.translates)) for name in names],
            spelled.vocabulary,
            checkpoint.read_json("config.json")["num_mel_bins"],
            [lists.get(name, ()) for name in names if split == "train"],
        )

    task = _make_task(config, trainables, spelled, examples, tokens, folder)
    trained = runner.train(task, config, folder, keep=1)
    params = trained.model.params["params"]
    params = trainable_weights.interpolate(trainables.params, params, config.interpolation)
    spoken = {languages[row.name] for row in written.rows["train"]}
    language = min(spoken) if len(spoken) == 1 and tokens.languages else None

    def save() -> None:
        if config.rank:
            quantized_weights.write(folder / ADAPTERS, params)
        merged = trainables.merge(params)
        checkpoint.save(folder / MODEL, merged, language, translate=tokens.translates)

    runner.write_result(folder / "result.json", {"steps": task.num_steps}, trained.seconds)
    runner.write_once(save)
    return folder


def _open_trainables(
    config: WhisperRun, checkpoint: Checkpoint, tokens: Tokens, folder: Path
) -> Trainables:
    """All weights in float, or adapters on a 4-bit base that the run stores in its folder."""
    if not config.rank:
        return trainable_weights.all_weights(quantized_weights.load(checkpoint, tokens, 32))

    def keep_base() -> None:  # another processor would round some weights otherwise
        base = quantized_weights.load(checkpoint, tokens, 4, lean=config.quantize is not None)
        base = (
            trainable_weights.with_activations(base, config.quantize) if config.quantize else base
        )
        quantized_weights.write(folder / PACKED, base)

    if runner.is_missing(folder / PACKED):
        runner.write_once(keep_base)
    return trainable_weights.adapters(
        quantized_weights.read(folder / PACKED), config.rank, config.seed
    )


def _make_task(
    config: WhisperRun,
    trainables: Trainables,
    spelled: Corpus,
    examples: Callable[[str], Examples],
    tokens: Tokens,
    folder: Path,
) -> runner.Task:
    """The batches, loss, optimizer and validation of a run; prints how much it will train."""
    batches = WindowBatches(
        examples("train"), config.data, num_learners=config.learners.number, seed=config.seed
    )
    options = config.optimizer
    steps = options.steps or max(_LEAST_STEPS, batches.count_steps(options.epochs))
    minutes = spelled.train.seconds[batches.usable].sum() / 60
    number = sum(x.size for x in trainables.params.values())
    runner.console().out(
        f"Training {number:,} parameters for {steps} steps on {len(batches.usable)} of "
        f"{len(spelled.train)} recordings ({minutes:.1f} minutes).",
        highlight=False,
    )
    speech = SpeechConfig(
        augmentation=config.augmentation,
        label_noise=config.label_noise,
        optimizer=OptimizerConfig(
            steps=steps,
            peak_learning_rate=options.peak_learning_rate or _RATES[config.rank > 0],
            warmup=options.warmup,
            weight_decay=options.weight_decay,
            clip_norm=options.clip_norm,
        ),
        learners=config.learners,
        compression=config.compression,
        seed=config.seed,
    )

    def apply(variables: Any, *inputs: jax.Array) -> jax.Array:
        return trainables.apply(variables["params"], *inputs)

    table = written_corpus.token_table(spelled.vocabulary, tokens)
    sampler = transducer.sampling_model(speech, spelled, folder / transducer.LANGUAGE_MODEL)
    validates = config.validate_every and len(spelled.dev)
    return recipe.make_task(
        speech,
        loss=token_loss.loss_function(speech, apply, table, sampler),
        params={"params": trainables.params},
        batches=batches,
        validate=_validation(config, apply, table, examples("dev")) if validates else None,
        validate_every=config.validate_every or None,
    )


def _validation(
    config: WhisperRun, apply: token_loss.Apply, table: np.ndarray, dev: Examples
) -> Callable[[runner.Model], dict[str, float]]:
    """Measures the loss for each token of the development recordings, without regularizers."""
    sum_losses = jax.jit(functools.partial(token_loss.sum_losses, apply, table))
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
                batch = dev.read(rows, window, length)
                losses, counts = np.array(sum_losses(model.params, batch, batch["labels"]))
                total += losses[: len(indices) - first].sum(), counts[: len(indices) - first].sum()
        return {"loss": total[0] / total[1]}

    return validate


def _read_alternatives(
    config: WhisperRun, written: written_corpus.Written
) -> dict[str, tuple[str, ...]]:
    """The n-best lists of the training recordings by name; none without n-best smoothing."""
    path = config.label_noise.alternatives
    if not config.label_noise.nbest or path is None:
        return {}
    all_lists = alternatives.read(path)
    if lists := {
        row.name: all_lists[row.name] for row in written.rows["train"] if row.name in all_lists
    }:
        return lists
    raise ValueError(f"{path} names no training recording; write it by `gossamer alternatives`.")


def _settle_languages(
    config: WhisperRun, written: written_corpus.Written, tokens: Tokens
) -> dict[str, str]:
    """The language of each row: its own, else the model's, else the one that is detected."""
    default = ""
    if None in written.languages.values():
        default = tokens.language or _detect_language(config, written.corpus)
        origin = "The model names" if tokens.language else "Detected"
        runner.console().out(f"{origin} the language {default}; `--data.language` names another.")
    return {name: language or default for name, language in written.languages.items()}


def _detect_language(config: WhisperRun, corpus: Corpus) -> str:
    """The language of most recordings of a sample."""
    sample = corpus.train[:: -(-len(corpus.train) // _DETECTED)]
    results = whisper_report.transcribe(config.start_from, sample, bits=4 if config.rank else 32)
    votes = collections.Counter(
        result.language for result in results if result.language
    ).most_common(1)
    if not votes or votes[0][1] <= len(sample) / 2:
        raise ValueError("the recordings' language is unclear; name it by `--data.language`.")
    return votes[0][0]


def _digest(
    config: WhisperRun,
    checkpoint: Checkpoint,
    written: written_corpus.Written,
    languages: dict[str, str],
    lists: dict[str, tuple[str, ...]],
) -> data_digest.Digests:
    """Digests of the data and weights that a resumed run must find unchanged."""
    parts: dict[str, Any] = {"languages": languages.values(), "n-best lists": lists.values()}
    for name in written.rows:
        split = getattr(written.corpus, name)
        parts[f"{name} recordings"] = zip(split.texts, split.seconds, strict=True)
    if not config.rank:  # else the run keeps its own copy
        parts["pretrained weights"] = (x for _, x in sorted(checkpoint.load_params().items()))
    return data_digest.digest(parts)
