"""``gossamer train language-model``: train a language model of a recognizer's labels."""

import tyro

from ..core.guards.texts import show
from ..speech.config.language_model_run import LanguageModelRun
from . import train

DESCRIPTION = """Train an LSTM language model of a recognizer's labels, for shallow fusion in beam
search. The same command resumes an interrupted run.

examples:
  gossamer train language-model --run runs/source
  gossamer train language-model --text my/sentences.txt prompts --run runs/external
  gossamer train language-model --run runs/source4 --from runs/source --quantize int4_paper \\
      --optimizer.steps 200 --optimizer.peak-learning-rate 1e-3     at 4 bits"""


def main(words: list[str]) -> int:
    """Runs ``gossamer train language-model`` with the words after it; returns the exit status."""
    config = tyro.cli(
        LanguageModelRun, prog="gossamer train language-model", description=DESCRIPTION, args=words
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
