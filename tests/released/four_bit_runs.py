"""Interrupted 4-bit runs of each training command, for `four_bit_runs_test.py`.

Each run is stopped after some of its steps. The release then finished a copy, whose losses are in
`losses.json`. Write the archive as `write_archive.py` says, by running this module.
"""

import contextlib
import json
import os
import shutil
import signal
from pathlib import Path
from unittest import mock

import jax

from gossamer.cli.main import main
from gossamer.core.jax_tools import trees
from gossamer.core.runs import metrics
from gossamer.speech.config.hybrid import AcousticModelConfig
from gossamer.speech.hub import whisper_constants
from gossamer.speech.networks import acoustic, whisper
from gossamer.speech.runtime import numpy_whisper

from . import write_archive

STEPS = 6
_FLOAT = write_archive.COMMANDS | {
    "vision": (
        "train vision --model resnet6 --width 0.125 --data.batch-size 8 --learners 1 "
        "--engine vmap --statistics-images 8 --optimizer.steps 2 --log-every 1"
    )
}
_WHISPER = "--model.encoder whisper-tiny --frozen-layers 1"
_OPTIONS = {
    "speech": ("speech", "--model runs/speech --quantize int4_bac"),
    "hybrid": ("hybrid", "--model runs/hybrid --quantize int4_bac"),
    "frozen": ("hybrid", f"--model runs/whisper {_WHISPER} --quantize int4_paper"),
    "language-model": ("language-model", "--model runs/language-model --quantize int4_bac"),
    "vision": ("vision", "--quantize int4"),
}
COMMANDS = {
    name: f"{_FLOAT[source]} {options} --optimizer.steps {STEPS}"
    for name, (source, options) in _OPTIONS.items()
}
"""What writes the folder `runs/NAME4-stopped`, by NAME."""


@contextlib.contextmanager
def miniature_whisper():
    """Puts two layers of eight features in the place of whisper-tiny's encoder."""
    config = AcousticModelConfig(encoder="whisper-tiny")

    def draw_weights(name):
        inputs = acoustic.shapes(config)
        params = trees.initialize(acoustic.network(config, 1), jax.random.key(1), *inputs)["params"]
        return {layer: arrays for layer, arrays in params.items() if layer != "states"}

    with (
        mock.patch.dict(whisper_constants.SIZES, {"whisper-tiny": (2, 8)}),
        mock.patch.object(whisper, "HEAD", 8),
        mock.patch.object(numpy_whisper, "HEAD", 8),
        mock.patch.object(whisper, "load_weights", draw_weights),
    ):
        yield


def train(name, folder):
    """Runs one of `COMMANDS` in a folder, and returns its exit status."""
    with miniature_whisper():
        return main([*COMMANDS[name].split(), "--run", str(folder)])


def read_losses(folder):
    """Returns the loss of each step that a run has logged."""
    log = next(Path(folder).rglob("metrics.jsonl"))
    return [row["loss"] for row in metrics.read_log(log) if "loss" in row]


def _interrupt(name, folder):
    write_row = metrics.Log.write

    def write_and_stop(log, step, values):
        write_row(log, step, values)
        if step == 1:
            os.kill(os.getpid(), signal.SIGTERM)

    with mock.patch.object(metrics.Log, "write", write_and_stop), contextlib.suppress(SystemExit):
        train(name, folder)
    assert 0 < len(read_losses(folder)) <= STEPS - 2


def write():
    """Writes the float runs that the others start from, the interrupted runs, and the archive."""
    write_archive._write_inputs()
    for source in "speech", "hybrid", "language-model":
        write_archive.train(source)
    with miniature_whisper():
        command = f"{_FLOAT['hybrid']} --model runs/hybrid {_WHISPER} --run runs/whisper"
        assert main(command.split()) == 0
    losses = {}
    for name in COMMANDS:
        _interrupt(name, f"runs/{name}4-stopped")
        finished = shutil.copytree(f"runs/{name}4-stopped", f"finished/{name}")
        assert train(name, finished) == 0
        losses[name] = read_losses(finished)
    Path("losses.json").write_text(json.dumps(losses), encoding="utf-8")
    inputs = ["recordings", "recordings.tsv", "sentences.txt"]
    write_archive._pack(f"four-bit-runs-{write_archive.RELEASE}", [*inputs, "runs", "losses.json"])


if __name__ == "__main__":
    os.environ["GOSSAMER_CACHE"] = "cache"
    write()
