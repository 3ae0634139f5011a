"""``gossamer train hybrid``: train a hybrid recognizer from a flat start, or from another one."""

import shlex
import sys
import textwrap

from ..core.guards.texts import show
from ..speech.config import hybrid as hybrid_config
from ..speech.config import hybrid_presets
from . import train
from ._parsing import parse

DESCRIPTION = r"""Train a hybrid (neural network and HMM) speech recognition model from a flat
start. Runs alignment and state tying, then trains the acoustic model, which is a bidirectional LSTM
or a Whisper encoder. Rerun the same command to resume an interrupted run.

examples:
  gossamer train hybrid --run runs/hybrid
  gossamer train hybrid --run runs/hybrid4 --model runs/hybrid --quantize int4_paper \
      --optimizer.steps 300 --optimizer.learning-rate 1e-3   4-bit QAT
  gossamer train hybrid --lexicon graphemic --data my/manifest.tsv --pdfs 800
  gossamer train hybrid speakers --data my/speakers.tsv      hours of multi-speaker audio
  gossamer train hybrid whisper --data my/speakers.tsv       from a pretrained encoder
  gossamer train hybrid gentle --data my/voice.tsv           fine-tune the bundled model
  gossamer train hybrid demo                                 4-bit fine-tuning with four replicas
  gossamer train hybrid paper --data swb300/manifest.tsv     6 layers of 512 cells"""

_PRESETS = hybrid_config.RUNS | hybrid_presets.RUNS
_OF_PAPERS = textwrap.fill(
    f"Presets from the papers' tables (Switchboard, on GPUs): {', '.join(hybrid_presets.RUNS)}.",
    width=96,
    break_on_hyphens=False,
)


def main(words: list[str]) -> int:
    """Runs ``gossamer train hybrid`` with the words after it; returns the exit status."""
    command = shlex.join(["gossamer", "train", "hybrid", *words])
    default = _PRESETS["small"]
    if words and words[0] in _PRESETS:
        default, words = _PRESETS[words[0]], words[1:]
    common = train.list_common("hybrid")
    description = f"{DESCRIPTION}\n\n{_OF_PAPERS}"
    config = parse(
        hybrid_config.HybridRun, words, "train hybrid", description, common=common, defaults=default
    )
    train.offer_devices(config)
    from ..core import processes
    from ..core.runs import folder_lock
    from ..speech.config import hybrid_folder
    from ..speech.jobs import hybrid as hybrid_run  # after parsing, for quick help
    from ..speech.jobs import hybrid_report

    with folder_lock.hold(config.folder):
        hybrid_run.train(config)
        if processes.is_first():
            show(f"Packed model: {config.folder / hybrid_folder.PACKED}", file=sys.stderr)
            hybrid_report.score(config.folder, command)
    return 0
