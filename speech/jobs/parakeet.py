"""Fine-tuning of Parakeet in a run folder; `config.fine_tuning_folder` lists its files."""

import dataclasses
import json
from pathlib import Path

from ...core.files import whole_file
from ...core.models.quantized_files import QuantizedFiles
from ...core.runs import data_paths, folder_lock, progress, run_folder
from ...core.training import runner
from ..config.fine_tuning_folder import MODEL, PACKED, TEXTS
from ..config.parakeet import ParakeetOptimizer, ParakeetRun
from ..config.stored_config import upgrade_config
from ..hub import model_cache
from ..recognizers.parakeet import quantized_weights
from ..recognizers.parakeet.checkpoint import Checkpoint, open_checkpoint
from ..recognizers.parakeet.text_tokens import TextTokens
from ..training import written_corpus
from ..training.written_corpus import Written
from .fine_tuning import adapters, fine_tuning
from .fine_tuning.parakeet import styling, trained_part
from .fine_tuning.parakeet.frozen_part import FrozenPart


@folder_lock.holding("config")
def train(config: ParakeetRun) -> Path:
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
    if isinstance(checkpoint.files, QuantizedFiles):
        raise ValueError(f"{config.start_from}: has no float weights; start from its original.")
    if config.blocks > checkpoint.num_blocks:
        raise ValueError(f"`--blocks` must be at most {checkpoint.num_blocks} for this model.")
    written = written_corpus.load(config.data, TextTokens(checkpoint.tokens))
    lists = fine_tuning.read_alternatives(config, written)
    digests = fine_tuning.digest_data(config, written, lists)
    runner.open_run(config, folder, digests, upgrade=upgrade_config)
    data_paths.note(folder, config.data.corpus, config.start_from)
    if (folder / MODEL).exists():  # the run has finished
        return folder
    run_folder.note_revisions(folder, checkpoint.files.describe_revisions())
    checkpoint.find_processor()  # downloads them now, not after hours
    network = _open_network(config, checkpoint, folder)
    if styling.are_plain(written.corpus.train.texts):
        assert isinstance(network.hear, FrozenPart)
        written = _restyle(written, network.hear, folder / TEXTS)
    fine_tuning.fine_tune(config, folder, network, written, lists)
    return folder


def _open_network(
    config: ParakeetRun, checkpoint: Checkpoint, folder: Path
) -> fine_tuning.TunableRecognizer:
    """Sets up adapters on a 4-bit base."""
    packed, blank = folder / PACKED, checkpoint.tokens.blank
    # The run keeps its base, since another processor would round some weights otherwise.
    if runner.is_missing(packed):
        runner.write_once(lambda: model_cache.write(packed, quantized_weights.load(checkpoint, 4)))
    base, first = model_cache.read_run([packed]), checkpoint.num_blocks - config.blocks
    part = trained_part.split_off(base, first, blank, checkpoint.durations)
    assert ParakeetOptimizer.peak_learning_rate is not None
    return fine_tuning.TunableRecognizer(
        params=trained_part.draw_adapters(base, first, config.rank, config.seed),
        tokens=TextTokens(checkpoint.tokens),
        prefix=lambda _name: (blank,),
        hear=FrozenPart(
            config.start_from, packed.resolve(), first, config.augmentation, config.seed
        ),
        make_loss=part.loss_function,
        sum_losses=part.sum_losses,
        learning_rate=ParakeetOptimizer.peak_learning_rate,
        save=lambda trained: checkpoint.save(folder / MODEL, adapters.merge(base, trained)),
        saves_memory=True,
    )


def _restyle(written: Written, model: FrozenPart, path: Path) -> Written:
    """Returns the corpus with the model's capitals and punctuation in its train and dev texts."""
    splits = {name: getattr(written.corpus, name) for name in ("train", "dev")}

    def write() -> None:
        runner.console().out(
            "The texts have no capitals and punctuation; taking them from the model's transcripts."
        )
        styled: dict[str, list[str]] = {name: [] for name in splits}
        total = sum(map(len, splits.values()))
        with progress.Amount(total, "recordings", lines=5) as amount:
            for name, split in splits.items():
                for text, utterance in zip(split.texts, split, strict=True):
                    styled[name].append(styling.restyle(text, model.transcribe(utterance.waveform)))
                    amount.advance(1)
        whole_file.write_text(path, json.dumps(styled, ensure_ascii=False, indent=2) + "\n")

    if runner.is_missing(path):
        runner.write_once(write)
    texts = json.loads(path.read_bytes())
    changes = {name: dataclasses.replace(x, texts=(*texts[name],)) for name, x in splits.items()}
    return written._replace(corpus=dataclasses.replace(written.corpus, **changes))
