"""Fine-tuning of Whisper in a run folder; `config.fine_tuning_folder` lists its files."""

import collections
import dataclasses
import functools
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import jax

from ...core.quantization import pack_model
from ...core.runs import data_digest, data_paths, folder_lock, run_folder
from ...core.training import runner
from ..config.fine_tuning_folder import ADAPTERS, MODEL, PACKED
from ..config.stored_config import upgrade_config
from ..config.whisper import WhisperRun
from ..corpora.corpus import Corpus
from ..hub import model_cache
from ..hub.whisper_files import Checkpoint, QuantizedCheckpoint, open_checkpoint
from ..recognizers.whisper import quantized_weights
from ..recognizers.whisper.tokens import WhisperTokens
from ..training import written_corpus
from .fine_tuning import fine_tuning, fine_tuning_report
from .fine_tuning.whisper import token_loss, trainable_weights
from .fine_tuning.whisper.trainable_weights import Trainables

_RATES = {True: 1e-3, False: 3e-5}  # by whether adapters are trained
_DETECTED = 12  # recordings that tell the language


@folder_lock.holding("config")
def train(config: WhisperRun) -> Path:
    """Trains, or resumes an interrupted run; `gossamer.speech.load` opens the folder it returns.

    Raises:
        ValueError: if an option is out of range, the folder belongs to another run, or the model or
            the list is unusable.
        FloatingPointError: if training diverged.
    """
    folder = config.folder
    config.check()
    config = dataclasses.replace(config, data=written_corpus.as_begun(config.data, folder))
    config = runner.as_begun(config, folder)
    runner.check_run(config, folder, upgrade=upgrade_config)
    checkpoint = dataclasses.replace(open_checkpoint(config.start_from), packed=())
    if isinstance(checkpoint, QuantizedCheckpoint):
        raise ValueError(
            f"{checkpoint.name}: has no float weights to train; start from its original."
        )
    tokens = WhisperTokens(checkpoint)
    written = written_corpus.load(config.data, tokens)
    lists = fine_tuning.read_alternatives(config, written)
    languages = _settle_languages(config, written, tokens)
    digests = _digest(config, checkpoint, written, languages, lists)
    runner.open_run(config, folder, digests, upgrade=upgrade_config)
    data_paths.note(folder, config.data.corpus, config.start_from)
    if (folder / MODEL).exists():  # the run has finished
        return folder
    run_folder.note_revisions(folder, checkpoint.describe_revisions())
    checkpoint.find_processor()  # downloads them now, not after hours
    trainables = _open_trainables(config, checkpoint, tokens, folder)
    spoken = {languages[row.name] for row in written.rows["train"]}
    # The saved model names a language only if all its training rows have the same.
    language = min(spoken) if len(spoken) == 1 and tokens.languages else None

    def apply(variables: Any, *inputs: jax.Array) -> jax.Array:
        return trainables.apply(variables["params"], *inputs)

    def save(trained: dict[str, Any]) -> None:
        if config.quantize and not config.rank:  # these codes replace those of the base
            trained = pack_model(apply, trained).params
            model_cache.write(folder / ADAPTERS, trained)
        merged = trainables.merge(trained)
        checkpoint.save(folder / MODEL, merged, language, translate=tokens.translates)

    network = fine_tuning.TunableRecognizer(
        params=trainables.params,
        tokens=tokens,
        prefix=lambda name: tuple(tokens.prefix(languages[name], translate=tokens.translates)),
        hear=functools.partial(
            token_loss.hear, checkpoint.read_json("config.json")["num_mel_bins"]
        ),
        make_loss=lambda table, run, sampler: token_loss.loss_function(run, apply, table, sampler),
        sum_losses=functools.partial(token_loss.sum_losses, apply),
        learning_rate=_RATES[config.rank > 0],
        save=save,
    )
    fine_tuning.fine_tune(config, folder, network, written, lists)
    return folder


def _open_trainables(
    config: WhisperRun, checkpoint: Checkpoint, tokens: WhisperTokens, folder: Path
) -> Trainables:
    """Opens all weights in float, or the codes or adapters of a 4-bit base that the run stores."""
    if not (config.rank or config.quantize):
        return trainable_weights.all_weights(quantized_weights.load(checkpoint, tokens, 32))

    def keep_base() -> None:  # another processor would round some weights otherwise
        base = quantized_weights.load(checkpoint, tokens, 4, lean=config.quantize is not None)
        base = (
            trainable_weights.with_activations(base, config.quantize) if config.quantize else base
        )
        model_cache.write(folder / PACKED, base)

    if runner.is_missing(folder / PACKED):
        runner.write_once(keep_base)
    base = model_cache.read_run([folder / PACKED])
    if not config.rank:
        return trainable_weights.codes(base)
    return trainable_weights.adapters(base, config.rank, config.seed)


def _settle_languages(
    config: WhisperRun, written: written_corpus.Written, tokens: WhisperTokens
) -> dict[str, str]:
    """Settles each row's language: its own, else the model's, else the one that is detected."""
    default = ""
    if None in written.languages.values():
        default = tokens.language or _detect_language(config, written.corpus)
        origin = "The model names" if tokens.language else "Detected"
        runner.console().out(f"{origin} the language {default}; `--data.language` names another.")
    return {name: language or default for name, language in written.languages.items()}


def _detect_language(config: WhisperRun, corpus: Corpus) -> str:
    """Detects the language of most recordings of a sample."""
    sample = corpus.train[:: -(-len(corpus.train) // _DETECTED)]
    results = fine_tuning_report.transcribe(
        config.start_from, sample, bits=4 if config.rank else 32
    )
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
    lists: fine_tuning.Lists,
) -> data_digest.Digests:
    """Digests the data and weights that a resumed run must find unchanged."""
    parts: dict[str, Iterable[Any]] = {"languages": languages.values()}
    if not config.rank:  # else the run keeps its own copy
        parts["pretrained weights"] = (x for _, x in sorted(checkpoint.load_params().items()))
    return {**data_digest.digest(parts), **fine_tuning.digest_data(config, written, lists)}
