"""``gossamer train language-model``: train a language model of a recognizer's labels."""

from ..core.guards.texts import show
from ..speech.config.language_model_run import LanguageModelRun
from . import train
from ._parsing import parse

DESCRIPTION = """Train an LSTM language model over a speech recognition model's output labels, for
shallow fusion in beam search. Rerun the same command to resume an interrupted run.

examples:
  gossamer train language-model --run runs/source
  gossamer train language-model --data my/sentences.txt prompts --run runs/external
  gossamer train language-model --run runs/source4 --model runs/source --quantize int4_paper \\
      --optimizer.steps 200 --optimizer.learning-rate 1e-3   4-bit QAT"""


def main(words: list[str]) -> int:
    """Runs ``gossamer train language-model`` with the words after it; returns the exit status."""
    config = parse(
        LanguageModelRun,
        words,
        "train language-model",
        DESCRIPTION,
        common=train.list_common("language-model"),
    )
    train.offer_devices(config)
    from ..core import processes
    from ..speech.jobs import language_model  # after parsing, so that help answers at once

    perplexity = language_model.train(config)
    if processes.is_first():
        show(
            f"Held-out perplexity: {perplexity.label:.2f} for a label, "
            f"{perplexity.word:.0f} for a word"
        )
    return 0
