"""``gossamer transcribe AUDIO ...``: transcribe audio files."""

import dataclasses
import os
import sys
from pathlib import Path
from typing import Annotated, Literal

import tyro

from ..core import spellings
from ..core.guards.texts import show
from ..speech.config import default_model, hybrid_folder
from ..speech.pipeline.options import Options
from ._parsing import parse
from .search import GraphOptions, ModelOptions, load_options, parse_search

DESCRIPTION = """Transcribe audio files or folders to text, subtitles, tables or JSON.

examples:
  gossamer transcribe recording.wav
  gossamer transcribe --format srt --output subtitles videos/
  gossamer transcribe --domain minutes.txt meeting.wav
  gossamer transcribe --model whisper-base --words names.txt --language de call.wav
  gossamer transcribe --model runs/demo --times *.flac
  gossamer transcribe --beam 8 --nbest 5 recording.wav
  gossamer transcribe --model runs/demo --beam 8 --language-model runs/external recording.wav
  gossamer transcribe --stream recording.wav
  gossamer transcribe --runtime onnx --model exported recording.wav
  gossamer transcribe --model english --set-default recording.wav
  arecord -r 16000 -f S16_LE -t wav | gossamer transcribe --stream -"""
_COMMON = (
    "--model",
    "--example",
    "--format",
    "--output",
    "--language",
    "--words",
    "--domain",
    "--stream",
    "--set-default",
)
_EXAMPLE = Path(__file__).parents[1] / "speech/prompts/agent-pass.flac"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Arguments(ModelOptions, Options):
    """Model and runtime options."""

    audio: Annotated[tuple[Path, ...], tyro.conf.Positional]
    """Audio files (WAV, FLAC, Ogg, MP3, M4A, AMR, WMA, video and others), folders to
    search for them, or `-` for standard input."""
    example: bool = False
    """Transcribe a bundled telephone prompt, by default with `english`, which needs no download."""
    pretrained: Annotated[str | None, spellings.MODEL] = None
    """Model to use: `parakeet`, a Whisper model such as `whisper-base`, the Hugging Face Hub name
    of a Parakeet or Whisper model, or your own run folder, model file or export. The bundled models
    are `english`, `english-transducer`, and the single-speaker `hybrid` and `prompts`. Defaults to
    `$GOSSAMER_MODEL`, then the model saved by `--set-default`, then `parakeet`, whose first use
    downloads 2.5 GB."""
    set_default: bool = False
    """Save `--model` as your default model for this command and `gossamer serve`."""
    runtime: Literal["auto", "jax", "onnx"] = "auto"
    """Inference runtime. `auto` uses NumPy, which starts fastest. `onnx`
    requires a folder written by `gossamer export`."""
    part_seconds: float = 0.32
    """Seconds of audio per streaming step."""

    @property
    def model(self) -> str:
        """The name or the path of the model."""
        is_only_example = self.example and not self.audio
        default = hybrid_folder.ENGLISH.name if is_only_example else default_model.PARAKEET
        return str(self.pretrained or default)


def _parse(words: list[str]) -> Arguments:
    parsed = parse(Arguments, words, "transcribe", DESCRIPTION, common=_COMMON)
    if parsed.pretrained:
        return parsed
    if parsed.set_default:
        raise ValueError("`--set-default` needs a model; add `--model english` or its like.")
    return dataclasses.replace(parsed, pretrained=default_model.read())


def main(words: list[str]) -> int:
    """Runs the command with the words after its name; returns the exit status."""
    # Set before NumPy loads: thread synchronization would cost more than it saves.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    arguments = parse_search(_parse, words, lambda parsed: parsed.model)
    if not (arguments.audio or arguments.example or arguments.set_default):
        raise ValueError(
            "no audio file given; name one or more, as in `gossamer transcribe a.wav`."
        )
    if arguments.nbest < 1:
        raise ValueError(f"`--nbest` must be at least 1, got {arguments.nbest}.")
    if arguments.runtime == "onnx" and not os.path.isdir(arguments.model):
        raise ValueError(
            "`--runtime onnx` needs `--model FOLDER`, which `gossamer export` writes, as in "
            "`gossamer export prompts --output exported`."
        )
    return _transcribe(arguments, words)


def _transcribe(arguments: Arguments, words: list[str]) -> int:
    """Loads the recognizer and writes the results; returns the exit status."""
    from ..speech import api
    from ..speech.pipeline import batch

    # Mistakes in paths and outputs are told first, since the model may need a long download.
    paths = [_EXAMPLE, *arguments.audio] if arguments.example else arguments.audio
    plan = batch.make_plan(paths, arguments, prefix="gossamer: ") if paths else None
    name = arguments.model
    options = load_options(arguments, name, words)
    arguments.check()  # Only now: it is no use to complete options that the model does not take.
    _check_nbest(arguments)
    engine = api.load(name, runtime=arguments.runtime, **options).engine
    if arguments.stream and engine.start_stream is not None:
        engine.start_stream(arguments.part_seconds)  # refuses a model or step that cannot stream

    if arguments.set_default:  # only now, when the model is known to work
        path = default_model.write(name)
        show(f"gossamer: {name} is your default model; {path} keeps that.", file=sys.stderr)
        if os.environ.get("GOSSAMER_MODEL"):
            show("gossamer: `GOSSAMER_MODEL` is set, and precedes it; unset that.", file=sys.stderr)
    if plan is None:
        return 0
    return batch.run(
        plan,
        engine,
        part_seconds=arguments.part_seconds,
        model_identity=_identify_model(name, arguments) if arguments.output else None,
    )


def _identify_model(name: str | Path, arguments: Arguments) -> str:
    """Describes the state of the recognizer's files: weights, n-grams, hotwords and so on."""
    from ..speech.pipeline import journal
    from ..speech.recognizers import families

    named = [name]
    for options, options_class in ((arguments, ModelOptions), (arguments.graph, GraphOptions)):
        for field in dataclasses.fields(options_class):
            value = getattr(options, field.name)
            named += value if isinstance(value, tuple | list) else [value]
    paths = [Path(entry) for entry in named if entry and isinstance(entry, str | Path)]
    in_cache = None
    if families.find(name).pretrained and not os.path.exists(name):
        from ..core.models import quantized_files

        # The hub's cache has a folder for each commit of a model.
        files = quantized_files.open_any(name)
        is_quantized = isinstance(files, quantized_files.QuantizedFiles)
        in_cache = files.path if is_quantized else files.find("config.json")
    return f"{in_cache} {journal.describe_files(paths)}"


def _check_nbest(arguments: Arguments) -> None:
    """Refuses more hypotheses than the beam of the model's search holds."""
    from ..speech.recognizers import families

    if arguments.nbest > arguments.beam and "beam" in families.find(arguments.model).options:
        raise ValueError(
            f"`--nbest` must be between 1 and `--beam`, got {arguments.nbest} with a beam of "
            f"{arguments.beam}; add `--beam {max(8, arguments.nbest)}`."
        )
