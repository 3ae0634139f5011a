"""Measures fine-tuned Whisper's in-domain WER gain and its forgetting on other speakers.

    gossamer bench whisper_adaptation runs/base --lists accented.tsv librispeech.tsv
    gossamer bench whisper_adaptation runs/a runs/b --lists accented.tsv --split dev --scales 1 0.5

Each run is compared with the model that it started from, with a paired interval: in the bits of the
run's weights, or in float if it quantized activations.  `--scales` multiplies the change that a run
made, so that `--interpolation` can be chosen without training again.  Transcripts are kept in the
folder, and are not made twice.
"""

import argparse
import hashlib
import json
import shutil
import tempfile
from pathlib import Path
from typing import Literal

from gossamer.benchmarks._harness import plain_errors
from gossamer.core.runs import run_folder
from gossamer.speech.config.fine_tuning_folder import ADAPTERS, MODEL, PACKED
from gossamer.speech.config.whisper import WhisperData
from gossamer.speech.corpora.corpus import Utterances
from gossamer.speech.hub import model_cache
from gossamer.speech.hub.whisper_files import open_checkpoint
from gossamer.speech.jobs.fine_tuning import adapters, fine_tuning_report
from gossamer.speech.recognizers.whisper.tokens import WhisperTokens
from gossamer.speech.scoring import word_error
from gossamer.speech.scoring.whisper_normalizer import normalize
from gossamer.speech.training import written_corpus


def main() -> None:
    parser = argparse.ArgumentParser(description="Word errors of runs, and of their sources.")
    parser.add_argument("runs", nargs="+", type=Path)
    parser.add_argument("--lists", nargs="+", required=True, help="of English recordings")
    parser.add_argument("--split", choices=("dev", "test"), default="test")
    parser.add_argument("--minutes", type=float, default=60, help="of each list, at most")
    parser.add_argument("--scales", nargs="+", type=float, default=[1.0])
    parser.add_argument("--folder", type=Path, default=Path("runs/whisper-transcripts"))
    options = parser.parse_args()
    for name in options.lists:
        held_out = read_split(name, options.split, options.minutes)
        texts = [normalize(text, "en") for text in held_out.texts]
        print(f"{name}, {options.split}: {len(texts)} recordings", flush=True)
        for run in options.runs:
            config = run_folder.read_config(run)
            bits = 4 if config["rank"] or config["quantize"] else 32
            source = 32 if config["quantize"] else bits
            before = transcribe(config["start_from"], held_out, options.folder, source)
            for scale in options.scales:
                after = transcribe(run, held_out, options.folder, bits, scale)
                old, new = (word_error.word_error_rate(texts, x).rate for x in (before, after))
                _, low, high = word_error.paired_difference(texts, before, after)
                print(
                    f"  {run.name:24} x {scale:<5g}{old:6.1%} -> {new:6.1%}   "
                    f"{100 * (new - old):+.1f} ({100 * low:+.1f} to {100 * high:+.1f})",
                    flush=True,
                )


def read_split(name: str, split: str, minutes: float = 60) -> Utterances:
    """Every so many recordings of a split, as fit into the minutes."""
    tokens = WhisperTokens(open_checkpoint("openai/whisper-tiny"))
    utterances = getattr(written_corpus.load(WhisperData(name, "en"), tokens).corpus, split)
    return utterances[:: 1 + int(utterances.seconds.sum() / 60 / minutes)]


def transcribe(
    model: str | Path,
    utterances: Utterances,
    folder: Path,
    bits: Literal[4, 32],
    scale: float = 1.0,
) -> list[str]:
    """Normalized transcripts."""
    key = repr((open_checkpoint(model).version, utterances.texts, bits, scale))
    path = folder / f"{hashlib.sha256(key.encode()).hexdigest()[:16]}.json"
    if not path.exists():
        with tempfile.TemporaryDirectory() as room:
            scaled = model if scale == 1 else write_scaled(Path(model), scale, Path(room))
            heard = fine_tuning_report.transcribe(scaled, utterances, bits=bits, language="en")
        folder.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps([x.transcripts[0].text for x in heard]))
    return [normalize(text, "en") for text in json.loads(path.read_text())]


def write_scaled(run: Path, scale: float, folder: Path) -> Path:
    """The run with a fraction of its change."""
    config, checkpoint = run_folder.read_config(run), open_checkpoint(run)
    if not config["rank"] and config["quantize"]:
        raise ValueError(f"{run}: has trained codes, which have no fraction; leave out `--scales`.")
    if not config["rank"]:
        start = open_checkpoint(config["start_from"]).load_params()
        params = adapters.interpolate(start, checkpoint.load_params(), scale)
        checkpoint.save(folder / MODEL, params, None)
        return folder / MODEL
    shutil.copy(run / "config.json", folder)
    for name in (MODEL, PACKED):
        (folder / name).symlink_to((run / name).resolve())
    trained = model_cache.read_run([run / ADAPTERS])
    scaled = adapters.interpolate(dict.fromkeys(trained, 0.0), trained, scale)
    model_cache.write(folder / ADAPTERS, scaled)
    return folder


if __name__ == "__main__":
    plain_errors.run(main)
