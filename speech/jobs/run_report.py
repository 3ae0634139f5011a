"""The end of a run of any recognizer: its result in the terminal and in `report.html`."""

import math
from pathlib import Path
from typing import Any

import cattrs
import jax

from ...core._guards.texts import show as show_text
from ...core.quantization.policy import is_quantized
from ...core.runs import run_folder
from ..config.hybrid import HybridRun
from ..config.run import CompressionConfig, LearnersConfig, SpeechConfig
from ..corpora.corpus import Corpus
from ..reports import report, summary
from ..reports.summary import PromptResult, RunSummary
from .evaluation import Evaluation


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
    number = config.learners.number
    learners = "one learner" if number == 1 else f"{number} learners"
    leaves = jax.tree.leaves(params, is_leaf=is_quantized)
    return RunSummary(
        title=f"{packed.parent.name}: speech recognition, trained by {learners}",
        corpus=data.name,
        num_prompts=len(data.test),
        errors=result.errors,
        num_parameters=sum(math.prod(leaf.shape) for leaf in leaves),
        num_bytes=packed.stat().st_size,
        real_time_factor=None if math.isnan(result.real_time_factor) else result.real_time_factor,
        num_learners=number,
        topology=_describe_exchange(config.learners, config.compression),
        num_steps=config.optimizer.steps,
        seed=config.seed,
        config=cattrs.unstructure(config),
        versions={name: str(value) for name, value in run_folder.versions().items()},
        attribution=data.attribution,
    )


def show(
    folder: Path, run: RunSummary, prompts: list[PromptResult], log: list[dict[str, Any]]
) -> None:
    """Writes the report into the run folder and prints the result; see `report.write_report`."""
    report.write_report(folder / "report.html", run, prompts, log)
    summary.print_summary(run, prompts)
    show_text(f"\nReport: {folder / 'report.html'}")


def _describe_exchange(config: LearnersConfig, compression: CompressionConfig) -> str | None:
    """Describes the learners' communication; None for a single learner."""
    if config.number == 1:
        return None
    if config.asynchronous:
        return f"{config.topology}, pairs without a barrier, {config.engine}"
    if compression.scheme != "none":
        return f"{compression.scheme}, one element of {compression.rate:g}"
    everyone = {"ssgd": "mean of gradients", "delay_by_one": "mean of weights, delayed by one"}
    return everyone.get(config.algorithm, f"{config.topology}, {config.order.upper()}")
