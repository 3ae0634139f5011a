"""The end of a run of any recognizer: its result in the terminal and in `report.html`."""

import dataclasses
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import cattrs
import jax
import numpy as np

from ...core.guards.texts import show as show_text
from ...core.quantization.policy import is_quantized
from ...core.runs import run_folder
from ..config.hybrid import HybridRun
from ..config.parakeet import ParakeetRun
from ..config.run import CompressionConfig, LearnersConfig, SpeechConfig
from ..config.whisper import WhisperRun
from ..corpora.corpus import Corpus, Utterance, Utterances
from ..scoring import word_error
from .evaluation import Evaluation, is_sentence, prompt_result, showcase
from .reports import report, summary
from .reports.summary import NO_REMARKS, PromptResult, Remarks, RunSummary

_SHOWN = 5  # recordings


def summarize(
    config: SpeechConfig | HybridRun, packed: Path, params: Any, data: Corpus, result: Evaluation
) -> RunSummary:
    """The summary common to all kinds of runs.

    Args:
        config: the run.
        packed: the file of its recognizer, in the run folder.
        params: in that file.
        data: the corpus.
        result: on its test recordings.
    """
    leaves = jax.tree.leaves(params, is_leaf=is_quantized)
    return describe(config, packed.parent, data, result)._replace(
        num_parameters=sum(math.prod(leaf.shape) for leaf in leaves),
        num_bytes=packed.stat().st_size,
    )


def describe(
    config: SpeechConfig | HybridRun | WhisperRun | ParakeetRun,
    folder: Path,
    data: Corpus,
    result: Evaluation,
) -> RunSummary:
    """The summary of a run of any family, with 0 in place of the recognizer's size."""
    number = config.learners.number
    learners = "one learner" if number == 1 else f"{number} learners"
    return RunSummary(
        title=f"{folder.name}: speech recognition, trained by {learners}",
        corpus=data.name,
        num_prompts=len(result.transcripts),
        errors=result.errors,
        num_parameters=0,
        num_bytes=0,
        real_time_factor=None if math.isnan(result.real_time_factor) else result.real_time_factor,
        num_learners=number,
        topology=_describe_exchange(config.learners, config.compression),
        num_steps=config.optimizer.steps,
        seed=config.seed,
        config=cattrs.unstructure(config),
        versions={name: str(value) for name, value in run_folder.versions().items()},
        attribution=data.attribution,
    )


def compare(
    utterances: Utterances, before: Evaluation, after: Evaluation, loss: str
) -> tuple[list[PromptResult], Remarks]:
    """The recordings that a report of an adaptation shows, and remarks with their earlier texts.

    They are a random sample, first of those whose transcript changed, for better or worse.
    """
    old, new = (
        [transcript.text for transcript in result.transcripts] for result in (before, after)
    )
    change = word_error.paired_difference(utterances.texts, old, new)
    order = np.random.default_rng(0).permutation(len(new)).tolist()
    order.sort(key=lambda i: (old[i] == new[i], not is_sentence(utterances.texts[i])))
    shown = order[:_SHOWN]
    prompts = [
        prompt_result(utterances[i], after.transcripts[i])._replace(reference=utterances.texts[i])
        for i in shown
    ]
    return prompts, Remarks(loss, change, [old[i] for i in shown])


def show(
    folder: Path,
    run: RunSummary,
    prompts: list[PromptResult],
    log: list[dict[str, Any]],
    remarks: Remarks = NO_REMARKS,
) -> None:
    """Writes the report into the run folder and prints the result; see `report.write_report`."""
    report.write_report(folder / "report.html", run, prompts, log, remarks)
    summary.print_summary(run, prompts, remarks=remarks)
    show_text(f"\nReport: {folder / 'report.html'}")


def write_without_run(path: Path, utterances: Sequence[Utterance], result: Evaluation) -> None:
    """Writes the report of a recognizer of whose training nothing is known."""
    run = RunSummary(
        title=f"{path.stem}: speech recognition",
        corpus="the utterances passed to `evaluate`",
        num_prompts=len(utterances),
        errors=result.errors,
        num_parameters=0,
        num_bytes=0,
        real_time_factor=result.real_time_factor,
        num_learners=None,
    )
    report.write_report(path, run, showcase(utterances, result), log=[])


def _describe_exchange(config: LearnersConfig, compression: CompressionConfig) -> str | None:
    """A phrase for the report on how data-parallel learners communicate; None for one learner.

    It names the first that applies: asynchronous pairs, local steps, gradient compression, a mean
    over all learners, or the topology of their gossip.
    """
    if config.number == 1:
        return None
    if config.asynchronous:
        return f"{config.topology}, pairs without a barrier, {config.engine}"
    if config.local_steps > 1:
        exchange = _describe_exchange(dataclasses.replace(config, local_steps=1), compression)
        method = config.topology if config.algorithm == "dpsgd" else exchange
        return f"{method}, after {config.local_steps} local steps"
    if compression.scheme in ("diloco", "muloco", "low_rank_adamw"):
        return f"{compression.scheme}, one byte of {compression.rate:g}"
    if compression.scheme != "none":
        return f"{compression.scheme}, one element of {compression.rate:g}"
    if compression.gossip_bits < 32:
        return f"{config.topology}, changes in {compression.gossip_bits} bits"
    global_means = {"ssgd": "mean of gradients", "delay_by_one": "mean of weights, delayed by one"}
    order = config.order or "atc"
    return global_means.get(config.algorithm, f"{config.topology}, {order.upper()}")
