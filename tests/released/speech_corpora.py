"""Writes speech runs with their prepared corpora and records, for `speech_corpora_test.py`.

    calls.tsv      six speakers without splits, and texts with numerals, symbols and marks
    meeting.tsv    segments of two channels of one file, in all splits
    llamadas.tsv   Spanish texts with numerals
    calls.txt      the texts of calls.tsv

    runs/calls, runs/calls-stopped     a transducer, finished and interrupted
    runs/meeting                       that transducer, trained further on meeting.tsv
    runs/llamadas                      a transducer
    runs/texts                         a language model
    script.safetensors                 runs/calls, saved by a script with meeting.tsv

The recordings are tones. Run it in an empty folder, as `write_archive`.
"""

import contextlib
import hashlib
import io
import json
import os
import re
from pathlib import Path

import numpy as np
import soundfile

from gossamer import speech
from gossamer.cli.main import main
from gossamer.speech.config.run import SpeechConfig
from gossamer.speech.corpora import sentences
from gossamer.speech.recognizers.transducer import recognizer
from gossamer.speech.training import held_out, training_data

from . import write_archive

_STEPS = "--optimizer.steps 2 --log-every 1"
_TRANSDUCER = (
    "--data.buckets 4.0 4 --data.speed 1 1 --data.join-probability 0 --data.spliced 0 "
    "--model.encoder-layers 1 --model.encoder-size 1 --model.no-bidirectional "
    "--model.predictor-size 4 --model.joiner-size 4 --model.embedding-size 2 "
    f"--model.reduce-after --learners 1 {_STEPS}"
)
COMMANDS = {
    "calls": f"train transducer single --data calls.tsv {_TRANSDUCER}",
    "meeting": f"train transducer single --data meeting.tsv --model runs/calls {_TRANSDUCER}",
    "llamadas": f"train transducer single --data llamadas.tsv {_TRANSDUCER}",
    "texts": (
        "train language-model --data calls.txt --model.size 4 --model.embedding-size 2 "
        f"--batch-size 4 {_STEPS}"
    ),
}
TRANSDUCERS = "calls", "meeting", "llamadas"
MODELS = "runs/calls", "runs/meeting", "alone.safetensors", "script.safetensors"
"""`alone.safetensors` is a copy of the file of `runs/meeting`, outside its run."""
SPLITS = "train", "dev", "test"
SAMPLE_RATE = 8000
_TEXTS = (
    *("It costs $25.", "4729", "0815", "in 1990", "dial 123", "at 10:00", "the 21st", "up 3.5%"),
    *("R&D", "2+2=4", "%HESITATION yes", "1/2 of 10-20"),
)
_SPANISH = "21 años", "1 día", "200 casas", "son 25 €", "el 3,5%", "a las 10:00"


def write_tone(path: str, number: int, seconds: float = 1.0, num_channels: int = 1) -> None:
    """Writes a WAV file whose pitch depends on `number`; it repeats itself, and so packs well."""
    periods = 20 + number + np.arange(num_channels)
    phases = np.arange(round(seconds * SAMPLE_RATE))[:, None] % periods / periods
    soundfile.write(path, (8000 * np.sin(2 * np.pi * phases)).astype(np.int16), SAMPLE_RATE)
    os.utime(path, (1e9, 1e9))  # whole seconds, which any file system keeps


def _write_inputs() -> None:
    Path("audio").mkdir()
    for number in range(len(_TEXTS) + len(_SPANISH)):
        write_tone(f"audio/{number}.wav", number)
    # Its periods do not divide a second, so no two segments have the same samples.
    write_tone("audio/meeting.wav", 31, seconds=4, num_channels=2)

    calls = [f"audio/{i}.wav\t{text}\tspeaker {i % 6}" for i, text in enumerate(_TEXTS)]
    spanish = [
        f"audio/{len(_TEXTS) + i}.wav\t{text}\tes\t{split}"
        for i, (text, split) in enumerate(zip(_SPANISH, ["train"] * 3 + [*SPLITS], strict=True))
    ]
    segments = [
        f"{channel}-{start}\taudio/meeting.wav\tyes\t{start}\t{start + 1}\t{channel}\t{split}"
        for channel in range(2)
        for start, split in enumerate(["train", *SPLITS])
    ]
    files = {
        "calls.tsv": ["audio\ttext\tspeaker", *calls],
        "llamadas.tsv": ["audio\ttext\tlanguage\tsplit", *spanish],
        "meeting.tsv": ["name\taudio\ttext\tstart\tend\tchannel\tsplit", *segments],
        "calls.txt": _TEXTS,
    }
    for name, lines in files.items():
        Path(name).write_text("\n".join(lines) + "\n", encoding="utf-8")


def train(run: str, folder: str | None = None) -> None:
    """Runs one of `COMMANDS` to its end, by default in the folder of its name."""
    assert main([*COMMANDS[run].split(), "--run", folder or f"runs/{run}"]) == 0


def read_corpus(run: str) -> dict[str, list[list[str]]]:
    """The name, the text and a hash of the samples of each row of a run's data, by split."""
    data = recognizer.load(f"runs/{run}/recognizer.safetensors").config.data
    corpus = training_data.load_corpus(SpeechConfig(data=data))
    return {
        split: [
            [row.name, row.text, hashlib.sha256(row.waveform.tobytes()).hexdigest()[:16]]
            for row in getattr(corpus, split)
        ]
        for split in SPLITS
    }


def write_edited_manifest() -> None:
    """Writes `edited.tsv`: all English rows, reversed and renamed, and two new recordings.

    One of those has a speaker of the first run's training split, and the other a new speaker.
    """
    header, *calls = Path("calls.tsv").read_text(encoding="utf-8").splitlines()
    assert header == "audio\ttext\tspeaker"
    rows = []
    for number, line in enumerate(calls):
        audio, _, speaker = line.split("\t")
        rows.append(f"call {number}\t{audio}\tcorrected\t{speaker}\t\t\t0")
    for channel in range(2):
        for start in range(4):
            times = f"{start + 0.1}\t{start + 0.9}"
            rows.append(f"part {channel}-{start}\taudio/meeting.wav\tno\t\t{times}\t{channel}")
    for number, speaker in (40, "speaker 0"), (41, "newcomer"):
        write_tone(f"audio/{number}.wav", number)
        rows.append(f"new {speaker}\taudio/{number}.wav\thello\t{speaker}\t\t\t0")
    lines = ["name\taudio\ttext\tspeaker\tstart\tend\tchannel", *reversed(rows)]
    Path("edited.tsv").write_text("\n".join(lines) + "\n", encoding="utf-8")


def find_held_out(model: str) -> dict[str, list[str]]:
    """The names of the rows of `edited.tsv` on which a model may be scored, by split."""
    file = model if Path(model).is_file() else f"{model}/recognizer.safetensors"
    corpus = held_out.load(recognizer.load(file).config, "edited.tsv", model)
    return {split: sorted(row.name for row in getattr(corpus, split)) for split in SPLITS[1:]}


def count_scored(model: str, manifest: str) -> int:
    """The number of rows that `gossamer evaluate` scores."""
    with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(out):
        assert main(["evaluate", model, "--data", manifest, "--no-vad"]) == 0
    return int(re.findall(r"(\d+) recordings?", out.getvalue())[0])


def score(run: str) -> float:
    """The log probability of a transducer's best transcript of one recording."""
    best = speech.load(f"runs/{run}", beam=2, vad=False).transcribe("audio/0.wav", nbest=1)
    return best.alternatives[0].score


def write() -> None:
    """Writes the archive."""
    _write_inputs()
    for run in COMMANDS:
        train(run)
    write_archive.COMMANDS |= COMMANDS
    write_archive._interrupt("calls", "compiling")
    Path("alone.safetensors").write_bytes(Path("runs/meeting/recognizer.safetensors").read_bytes())
    stored = speech.load_trainable("runs/calls")
    corpus = speech.open_data("meeting.tsv", vocabulary=stored.vocabulary)
    speech.save(MODELS[-1], stored.model, stored.variables, corpus, start_from="runs/calls")
    prepared = [str(path) for name in TRANSDUCERS for path in Path("cache").glob(f"{name}-*")]

    write_edited_manifest()
    text = sentences.read_sentences(["calls.txt"])
    expected = {
        "corpora": {run: read_corpus(run) for run in TRANSDUCERS},
        "scores": {run: score(run) for run in TRANSDUCERS},
        "held out": {model: find_held_out(model) for model in MODELS},
        "scored": {model: count_scored(model, "edited.tsv") for model in MODELS[2:]},
        "sentences": {"train": text.train, "dev": text.dev},
    }
    Path("expected.json").write_text(json.dumps(expected), encoding="utf-8")
    inputs = ["audio", "calls.txt", *(f"{name}.tsv" for name in (*TRANSDUCERS, "edited"))]
    paths = [*inputs, *prepared, "runs", *MODELS[2:], "expected.json"]
    write_archive._pack(f"corpora-{write_archive.RELEASE}", paths)


if __name__ == "__main__":
    os.environ["GOSSAMER_CACHE"] = "cache"
    write()
