"""What release 0.10.0 wrote for speech under its defaults, for `speech_defaults_test.py`.

    finished, interrupted    output folders of `gossamer transcribe`; the second has a journal
    runs/german-stopped      an interrupted run on a manifest whose column `language` says German
    expected.json            what the commands of `PRINTED` printed

Run it in an empty folder, in an environment that has the release:

    PYTHONPATH=CHECKOUT/tests/released python -m speech_defaults
"""

import contextlib
import io
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import time
from importlib.resources import files
from pathlib import Path
from unittest import mock

import numpy as np
import soundfile

from gossamer.cli.main import main
from gossamer.speech.pipeline.journal import BatchJournal

PROMPTS = Path(str(files("gossamer.speech"))) / "prompts"
TALKS = "agent-pass", "all-circuits-busy-now"
GERMAN = "schön", "schon", "Bär", "Bar", "Maße", "Masse", "drücken", "drucken"
TRAIN = (
    "train transducer single --data german.tsv --data.buckets 2.0 4 --data.speed 1 1 "
    "--data.join-probability 0 --data.spliced 0 --model.encoder-layers 1 --model.encoder-size 1 "
    "--model.no-bidirectional --model.predictor-size 4 --model.joiner-size 4 "
    "--model.embedding-size 2 --learners 1 --model.reduce-after --optimizer.steps 2 --log-every 1 "
    "--run runs/german-stopped"
)
PRINTED = {
    "file": "transcribe talks/agent-pass.flac",
    "beam": "transcribe --beam 2 talks/agent-pass.flac",
    "tracks": "transcribe tracks.mkv",
    "live call": "transcribe --stream call.wav",
    "numbers": "evaluate english --data numbers.tsv",
}


def write_inputs() -> None:
    """Writes the recordings and manifests, which are made of bundled prompts and not archived."""
    Path("talks").mkdir()
    talks = [shutil.copy(PROMPTS / f"{name}.flac", "talks") for name in TALKS]
    sides = [soundfile.read(talk)[0] for talk in talks]
    length = max(map(len, sides))
    call = np.stack([np.pad(side, (0, length - len(side))) for side in sides], axis=1)
    soundfile.write("call.wav", call, 8000)
    if shutil.which("ffmpeg"):
        inputs = ["-i", talks[0], "-i", talks[1], "-map", "0:a", "-map", "1:a"]
        subprocess.run(["ffmpeg", "-v", "error", *inputs, "-c:a", "flac", "tracks.mkv"], check=True)

    Path("digits").mkdir()
    for number in range(21):
        shutil.copy(PROMPTS / f"digits/{number}.flac", "digits")
    splits = ["train"] * 6 + ["dev", "test"]
    rows = [f"digits/{i}.flac\t{text}\tde\t{splits[i]}\n" for i, text in enumerate(GERMAN)]
    Path("german.tsv").write_text("audio\ttext\tlanguage\tsplit\n" + "".join(rows), "utf-8")
    numbers = "digits/7.flac\t7\ndigits/12.flac\ttwelve\ndigits/20.flac\t20\n"
    Path("numbers.tsv").write_text(f"audio\ttext\n{numbers}", "utf-8")


def run(command: str) -> str:
    """Runs a command that must succeed; returns what it printed, without its speed."""
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        assert main(command.split()) == 0
    return printed.getvalue().split(", real-time factor")[0]


def _interrupt_transcription() -> None:
    """Leaves a folder as Ctrl-C does after the first of two recordings."""
    note_finished = BatchJournal.note_finished

    def note_and_stop(*arguments) -> None:
        note_finished(*arguments)
        raise KeyboardInterrupt

    with mock.patch.object(BatchJournal, "note_finished", note_and_stop):
        assert main(["transcribe", "--format", "srt", "--output", "interrupted", "talks"]) == 130


def _interrupt_training() -> None:
    """Sends SIGTERM while the first step compiles."""
    words = [Path(sys.executable).with_name("gossamer"), *TRAIN.split()]
    uncached = os.environ | {"JAX_ENABLE_COMPILATION_CACHE": "false"}
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True, env=uncached) as process:
        assert process.stderr is not None
        next(line for line in process.stderr if "compiling" in line)
        time.sleep(0.5)  # the release prints this before it handles signals
        process.terminate()
        process.communicate()
    assert process.returncode == 128 + signal.SIGTERM


def write() -> None:
    """Writes the archive."""
    os.environ |= {"GOSSAMER_CACHE": "cache", "XDG_CONFIG_HOME": os.path.abspath("settings")}
    write_inputs()
    run("transcribe --format srt --output finished talks")
    _interrupt_transcription()
    _interrupt_training()
    expected = {name: run(command) for name, command in PRINTED.items()}
    Path("expected.json").write_text(json.dumps(expected), "utf-8")

    replacements = {"commit_success.txt": "", "config.json": "/home/me/project/"}
    replacements["data_paths.json"] = "/home/me/project/"
    for name, replacement in replacements.items():
        for path in Path("runs").rglob(name):
            path.write_text(path.read_text("utf-8").replace(f"{Path.cwd()}/", replacement), "utf-8")

    def select(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if "tfevents" in member.name:
            return None
        return member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open("speech-defaults-0.10.0.tar.xz", "w:xz") as archive:
        for path in "finished", "interrupted", "runs", "expected.json":
            archive.add(path, filter=select)


if __name__ == "__main__":
    write()
