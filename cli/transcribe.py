"""``gossamer transcribe AUDIO ...``: transcribe audio files."""

import dataclasses
import math
import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import tyro

from ..speech.config import bundled, hybrid_folder
from ..speech.transcriber.options import Options
from .search import GraphOptions, SearchOptions, check_hybrid, check_transducer, parse_search

if TYPE_CHECKING:
    import numpy as np

    from ..speech.transcriber.batch import Reader
    from ..speech.transcriber.transcriber import Transcriber
    from ..speech.transcript import Transcript, Word


DESCRIPTION = """Transcribe audio files, or folders of them, as text, subtitles, tables or JSON.

examples:
  gossamer transcribe recording.wav
  gossamer transcribe --format srt --output subtitles calls/
  gossamer transcribe --run runs/demo --times *.flac
  gossamer transcribe --beam 8 --nbest 5 recording.wav
  gossamer transcribe --beam 8 --language-model runs/external recording.wav
  gossamer transcribe --stream recording.wav
  gossamer transcribe --runtime onnx --run exported recording.wav
  gossamer transcribe --pretrained prompts --beam 8 --nbest 5 recording.wav
  arecord -r 8000 -f S16_LE -t wav | gossamer transcribe --stream -"""
_EXAMPLE = Path(__file__).parents[1] / "speech/prompts/agent-pass.flac"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Arguments(SearchOptions, Options):
    """Audio, model and output."""

    audio: Annotated[tuple[Path, ...], tyro.conf.Positional]
    """Audio files (WAV, FLAC, Ogg, MP3; M4A, AMR, WMA and video if ffmpeg is installed), folders to
    search for them, or `-` for standard input."""
    example: bool = False
    """Transcribe a bundled recording, a telephone prompt."""
    pretrained: str | None = None
    """Bundled model: `english` or `english-transducer`, which have learned from hundreds of
    speakers, or `prompts` or `hybrid`, which know one voice. By default `english`; with options of
    transducers, such as `--beam` or `--stream`, `english-transducer`; `prompts` where `--combine`
    names models of its kind."""
    run: Path | None = None
    """Run folder of your own model, instead of `pretrained`."""
    runtime: Literal["auto", "jax", "onnx"] = "auto"
    """Inference runtime: `auto` uses NumPy, which starts fastest, or JAX for `--combine`; `onnx`
    needs `--run` with a folder of `gossamer export`."""
    part_seconds: float = 0.32
    """Seconds of audio per streaming step."""
    graph: GraphOptions = dataclasses.field(default_factory=GraphOptions)

    @property
    def needs_jax(self) -> bool:
        """Whether JAX reads, which takes seconds to start."""
        return self.runtime == "jax" or (self.runtime == "auto" and bool(self.combine))

    @property
    def model(self) -> str:
        """The run folder, or the name of the bundled model."""
        transducer = self.is_transducer or self.stream or self.runtime == "onnx"
        default = bundled.ENGLISH if transducer else hybrid_folder.ENGLISH.name
        if self.combine and not _has_trunk(self.combine[0]):
            default = "prompts"  # an ensemble needs the same frames of all
        return str(self.run or self.pretrained or default)


def _has_trunk(name: str) -> bool:
    """Whether a transducer, as `--combine` names it, reads through the network of a hybrid."""
    from ..core.quantization.files.packed_file import read_format
    from ..speech.config.packed_recognizer import TRUNK_FORMAT

    path = Path(name)
    if not path.exists() and name in bundled.shipped():
        path = bundled.shipped_file(name)
    return read_format(path / bundled.PACKED if path.is_dir() else path) == TRUNK_FORMAT


def _parse(words: list[str]) -> Arguments:
    return tyro.cli(Arguments, prog="gossamer transcribe", description=DESCRIPTION, args=words)


def main(words: list[str]) -> int:
    """Runs the command; see the module."""
    # Before NumPy is there: threads would wait for each other longer than they compute.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    arguments = parse_search(_parse, words, lambda x: "" if x.run else x.model)
    if arguments.example:
        arguments = dataclasses.replace(arguments, audio=(_EXAMPLE, *arguments.audio))
    if not arguments.audio:
        raise ValueError(
            "no audio file given; name one or more, as in `gossamer transcribe a.wav`."
        )
    arguments.check()
    hybrid = hybrid_folder.find(arguments.model)
    if hybrid is not None:
        reader = _open_hybrid(hybrid, arguments)
    else:
        check_transducer(arguments.graph, arguments.model)
        _check_letters(arguments)
        reader = _open_jax(arguments) if arguments.needs_jax else _open_transducer(arguments)
    from ..speech.transcriber import batch

    return batch.run(arguments.audio, reader, arguments, prefix="gossamer: ")


def _check_letters(arguments: Arguments) -> None:
    """Refuses options that make no sense together for a transducer."""
    if not 1 <= arguments.nbest <= arguments.beam:
        raise ValueError(
            f"`--nbest` must be between 1 and `--beam`, got {arguments.nbest} with a beam of "
            f"{arguments.beam}; add `--beam {max(8, arguments.nbest)}`."
        )
    if arguments.stream and arguments.beam > 1 and arguments.needs_jax:
        raise ValueError(
            "`--stream` takes the most likely symbol at every step in JAX; leave out `--beam` or "
            "set it to 1, or leave out what needs JAX: `--runtime jax`, `--combine`."
        )


def _open_hybrid(folder: Path, arguments: Arguments) -> "Reader":
    """A hybrid recognizer."""
    check_hybrid(arguments, str(folder))
    if arguments.stream or arguments.runtime == "onnx":
        raise ValueError(
            f"{folder} is a hybrid, which reads whole files and not in ONNX Runtime; leave out "
            "`--stream` and `--runtime`."
        )
    if arguments.nbest < 1:
        raise ValueError(f"`--nbest` must be at least 1, got {arguments.nbest}.")
    from ..speech.decoding import word_search
    from ..speech.runtime import packed_hybrid
    from ..speech.transcriber.batch import Reader

    model = None if arguments.needs_jax else packed_hybrid.read(folder / hybrid_folder.PACKED)
    search = arguments.graph.open_run(folder, model)

    def read(waveform: "np.ndarray") -> "tuple[list[Transcript], list[Word]]":
        if arguments.nbest > 1:
            return word_search.transcribe_nbest(search, [waveform], arguments.nbest)[0], []
        transcript, words = word_search.transcribe_words(search, waveform)
        return [transcript], words

    return Reader(search.model.data.sample_rate, read, max_seconds=word_search.LONGEST_SECONDS)


def _find(arguments: Arguments) -> Path:
    """The file of a transducer."""
    from ..speech.config import packed_recognizer

    if arguments.run is not None:
        return packed_recognizer.run_file(arguments.run)
    known = [*bundled.shipped(), *hybrid_folder.shipped()]
    if arguments.model not in known:
        raise ValueError(
            f"`--pretrained` must be one of {', '.join(known)}, got {arguments.model!r}; "
            "`--run` takes the folder of your own."
        )
    return bundled.shipped_file(arguments.model)


def _open_transducer(arguments: Arguments) -> "Reader":
    """A packed or an exported transducer, without JAX."""
    from ..speech.transcriber import batch
    from ..speech.transcriber.transcriber import Search

    if arguments.runtime == "onnx":
        transcriber = _open_export(arguments)
        search = Search(beam=arguments.beam, nbest=arguments.nbest)
    else:
        from ..speech.runtime import packed_transducer

        transcriber = packed_transducer.read(
            _find(arguments), arguments.weighted_paths, arguments.length_reward
        )
        search = Search(beam=arguments.beam, nbest=arguments.nbest, prune=math.inf)
    return batch.open_transducer(
        transcriber, search, stream=arguments.stream, part_seconds=arguments.part_seconds
    )


def _open_export(arguments: Arguments) -> "Transcriber":
    """An exported recognizer."""
    if arguments.run is None:
        raise ValueError(
            "`--runtime onnx` needs `--run FOLDER`, which `gossamer export` writes, as in "
            "`gossamer export prompts --output exported`."
        )
    if arguments.combine:
        raise ValueError("`--combine` takes packed recognizers, not exported ones.")
    if arguments.language_model is not None:
        raise ValueError(
            "`--language-model` is for packed recognizers: language models are exported with their "
            "recognizer, see `gossamer export --help`."
        )
    from ..speech.transcriber.transcriber import Transcriber

    try:
        return Transcriber(arguments.run)
    except ImportError as error:
        raise ValueError(
            f"`--runtime onnx` needs {error.name}: pip install '.[export]' in a checkout of "
            "gossamer."
        ) from error


def _open_jax(arguments: Arguments) -> "Reader":
    """A transducer that reads with JAX."""
    from ..speech.decoding import recognizer, streaming
    from ..speech.features.mel import HOP_SECONDS, STACK
    from ..speech.transcriber.batch import Reader
    from ..speech.transcript import join_words

    model = arguments.join_partners(recognizer.load(_find(arguments)))
    language_models = arguments.load_models(model.vocabulary)
    frame_seconds = HOP_SECONDS * STACK * model.config.model.reduction

    def read(waveform: "np.ndarray") -> "tuple[list[Transcript], list[Word]]":
        (transcripts,) = recognizer.transcribe_nbest(
            model,
            [waveform],
            beam=arguments.beam,
            nbest=arguments.nbest,
            language_models=language_models,
        )
        return transcripts, join_words(transcripts[0].labels, frame_seconds)

    def follow() -> streaming.Stream:
        return streaming.Stream(model, part_seconds=arguments.part_seconds)

    longest = model.config.model.longest_seconds
    reader = Reader(model.config.data.sample_rate, read, longest, None, frame_seconds)
    if not arguments.stream:
        return reader
    follow()  # refuses what cannot
    return reader._replace(follow=follow)
