"""Training and evaluation of a translator in a run folder.

Besides the usual files (see `core.runs.run_folder`), the run folder holds

    vocabulary.json          pieces of the training text, learned once
    test_sources.json        see `held_out`
    translator.safetensors   the averaged model at the end, packed
    result.json              its scores on the test pairs

The scored model is the final mean over the learners, of their moving averages if they keep any.
"""

import dataclasses
import json
import sys
from pathlib import Path
from typing import Any, NamedTuple

import cattrs
import jax
import jax.numpy as jnp

from ...core import processes
from ...core.files import whole_file
from ...core.files.table_rules import TableRules
from ...core.guards.texts import show
from ...core.runs import data_paths, folder_lock, run_folder
from ...core.training import loop, runner
from ...core.training.runner import Task
from . import batches, byte_pairs, held_out, recipe, translator
from .byte_pairs import BytePairs
from .config import DataConfig, TranslationConfig
from .parallel import WMT14, ParallelText, load_parallel
from .stored_config import upgrade_config
from .transformer import Transformer
from .translator import PACKED, TextScore, TokenScore, Translator

RESULT = "result.json"
VOCABULARY = "vocabulary.json"
VALIDATION = 512  # pairs used for validation


class Score(NamedTuple):
    """Metrics of a translator on held-out pairs."""

    tokens: TokenScore
    greedy: TextScore
    beam: TextScore


@folder_lock.holding("folder")
def train(config: TranslationConfig, folder: str | Path, *, show_progress: bool = True) -> Score:
    """Trains and scores; continues where an interrupted run stopped.

    Args:
        config: the run.
        folder: its run folder, new or of the same configuration.
        show_progress: whether to show progress on standard error.

    Raises:
        ValueError: if the folder belongs to another run or the data are bad.
        FloatingPointError: if training diverged.
    """
    config.check()
    config = runner.as_begun(_as_begun(config, folder), folder)
    runner.check_run(config, folder, upgrade=upgrade_config)
    text = _load(config.data)
    folder = runner.open_run(config, folder, held_out.digest(text), upgrade=upgrade_config)
    data_paths.note(folder, config.data.name, config.data.targets)
    runner.write_once(lambda: held_out.record(folder, text))
    tokenizer = find_vocabulary(config, text, folder)
    model = Transformer(config.network.sizes, len(tokenizer), dtype=config.precision)
    encoded = batches.encode(text.train, tokenizer, config.data.max_length)
    if len(encoded) < len(text.train) and processes.is_first():
        show(
            f"{len(text.train) - len(encoded)} of {len(text.train)} training pairs have more than "
            f"{config.data.max_length} tokens and are left out; see `--data.max-length`.",
            file=sys.stderr,
        )
    validation = batches.encode(text.dev[:VALIDATION], tokenizer, config.data.max_length)
    task = Task(
        loss=recipe.loss_function(model, config.optimizer.label_smoothing),
        params=initial_params(model, config.seed),
        optimizer=recipe.optimizer(config),
        schedule=recipe.schedule(config.optimizer),
        batches=training_batches(config, encoded),
        num_steps=config.optimizer.steps,
        num_parts=config.optimizer.microbatches,
        validate=lambda mean: translator.score_tokens(model, mean.params, validation)._asdict(),
        validate_every=config.validate_every,
    )
    trained = runner.train(task, config, folder, show_progress=show_progress)
    packed = Translator(model.config, tokenizer, config.data.max_length, trained.model.params)
    runner.write_once(lambda: translator.save(folder / PACKED, packed))
    return score_run(folder, text, beam=config.beam, seconds=trained.seconds)


def training_batches(config: TranslationConfig, encoded: batches.Encoded) -> batches.TokenBatches:
    """The endless batches of a run, with a resumable position."""
    return batches.TokenBatches(
        encoded,
        config.data.batch_tokens,
        buckets=config.data.buckets,
        multiple=config.learners.number * config.optimizer.microbatches,
        num_learners=config.learners.number,
        seed=config.seed,
    )


def initial_params(model: Transformer, seed: int) -> Any:
    """Parameters before training."""
    ids = jnp.ones((1, 2), jnp.int32)
    return jax.jit(lambda key: model.init(key, ids, ids)["params"])(jax.random.key(seed))


def averaged(state: loop.TrainState) -> Any:
    """The parameters to evaluate: means over the learners."""
    return runner.mean_model(state).params


def find_vocabulary(config: TranslationConfig, text: ParallelText, folder: Path) -> BytePairs:
    """A run's vocabulary: learned from the training pairs once, then loaded."""
    path = folder / VOCABULARY

    def learn() -> None:
        texts = (side for pair in text.train for side in pair)
        learned = byte_pairs.learn(texts, config.data.vocabulary)
        content = {"characters": learned.characters, "merges": learned.merges}
        whole_file.write_text(path, json.dumps(content, ensure_ascii=False) + "\n")

    runner.write_once(lambda: path.exists() or learn())
    stored = json.loads(path.read_text(encoding="utf-8"))
    return BytePairs(stored["characters"], stored["merges"])


def score_run(
    folder: str | Path,
    text: ParallelText | None = None,
    *,
    beam: int = 4,
    seconds: float | None = None,
) -> Score:
    """Scores the packed translator of a run, prints the result and writes `result.json`.

    Args:
        folder: the run folder.
        text: its parallel text; found by the run's configuration if None.
        beam: beam width; greedy decoding is scored too.
        seconds: how long training took, where known.

    Raises:
        ValueError: if the folder holds no packed translator, or no test pair is new to it.
    """
    folder = Path(folder)
    if not (folder / PACKED).exists():
        raise ValueError(
            f"{folder}: no {PACKED} there; `gossamer train translation --run {folder}` writes it "
            "when the run ends."
        )
    model = translator.load(folder / PACKED)
    if text is None:
        stored = upgrade_config(run_folder.read_config(folder))
        text = _load(_locate(cattrs.structure(stored["data"], DataConfig), folder))
        test_pairs = held_out.select_test_pairs(folder, text)
    else:
        test_pairs = text.test
    pairs = [
        pair for pair in test_pairs if len(model.tokenizer.encode(pair.source)) <= model.max_length
    ]
    tokens = translator.score_tokens(model.model, model.params, translator.encode_for(model, pairs))
    greedy, searched = (translator.score_texts(model, pairs, beam=size) for size in (1, beam))
    result = {
        "data": text.name,
        "pairs": len(pairs),
        "left_out": len(text.test) - len(pairs),
        **tokens._asdict(),
        "greedy": greedy._asdict(),
        "beam": {"size": beam} | searched._asdict(),
        "parameters": sum(leaf.size for leaf in jax.tree.leaves(model.params)),
        "bytes": (folder / PACKED).stat().st_size,
    }
    runner.write_result(folder / RESULT, result, seconds)
    runner.say(
        f"{text.name}, {len(pairs)} pairs: exact {100 * greedy.exact_match:.1f}% and BLEU "
        f"{greedy.bleu:.1f} greedily, exact {100 * searched.exact_match:.1f}% and BLEU "
        f"{searched.bleu:.1f} by a beam of {beam}; perplexity {tokens.perplexity:.3f}"
    )
    return Score(tokens, greedy, searched)


def _locate(data: DataConfig, folder: Path) -> DataConfig:
    """The data of a run, with paths that are right in this working folder."""
    if data.name.startswith(WMT14) or (data.name == "sentences" and data.targets is None):
        return data
    targets = data.targets and data_paths.find(data.targets, folder)
    return dataclasses.replace(data, name=data_paths.find(data.name, folder), targets=targets)


def _as_begun(config: TranslationConfig, folder: str | Path) -> TranslationConfig:
    """The configuration with the table rules that the run in a folder, if any, began with."""
    if not (Path(folder) / "config.json").exists():
        return config
    rules = TableRules(upgrade_config(run_folder.read_config(folder))["data"]["table_rules"])
    return dataclasses.replace(config, data=dataclasses.replace(config.data, table_rules=rules))


def _load(data: DataConfig) -> ParallelText:
    return load_parallel(
        data.name,
        data.targets,
        source_column=data.source_column,
        target_column=data.target_column,
        rules=data.table_rules,
    )
