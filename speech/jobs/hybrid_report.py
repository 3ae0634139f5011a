"""Word errors of a finished run of a hybrid, and of the export that it adapted, if any."""

from pathlib import Path

import cattrs

from ...core.runs import metrics, run_folder
from ..config.hybrid import HybridRun
from ..config.hybrid_folder import PACKED
from ..config.stored_config import upgrade_config
from ..corpora.corpus import Utterances
from ..decoding import hybrid
from ..recognizers import families
from ..training import held_out, training_data
from . import evaluation, hybrid_source, run_report
from .reports.summary import Remarks

_LOSS = "The loss is the cross-entropy of the HMM state of a frame, in nats."
_MMI = (
    " It is mixed with MMI, which falls as the right states win against all other sequences of "
    "phones, and may be negative."
)


def score(folder: Path, command: str) -> None:
    """Scores the run's test split, if any, prints it and writes `report.html` with `command`."""
    config = cattrs.structure(upgrade_config(run_folder.read_config(folder)), HybridRun)
    corpus = training_data.load_corpus(config.speech)
    corpus = held_out.divide(corpus, held_out.read_record(folder)) or corpus
    if not len(corpus.test):
        return
    written = training_data.find_numerals(config.speech, corpus.test)
    result = _evaluate(folder, corpus.test, written)
    params = hybrid.read_run(folder).params["params"]
    run = run_report.summarize(config, folder / PACKED, params, corpus, result)
    loss_caption = _LOSS + _MMI * bool(config.mmi)
    # An adapted export is scored on the same recordings, to show what the run changed.
    if config.start_from is not None and hybrid_source.is_export(config.start_from):
        before = _evaluate(config.start_from, corpus.test, written)
        run = run._replace(errors_before=before.errors)
        prompts, remarks = run_report.compare(corpus.test, before, result, loss_caption)
    else:
        prompts, remarks = evaluation.showcase(corpus.test, result), Remarks(loss_caption)
    # The curves are those of the last stage; each realignment begins a new one.
    log = metrics.read_log(folder / "stages" / str(config.realignments))
    run_report.show(folder, run._replace(command=command), prompts, log, remarks)


def _evaluate(
    folder: Path, utterances: Utterances, written: dict[int, str]
) -> evaluation.Evaluation:
    """Scores the hybrid in `folder` on recordings, as `gossamer evaluate` does."""
    engine = families.open_model(folder, "auto", {})
    return evaluation.evaluate_engine(engine, utterances, timed=False, written=written)
