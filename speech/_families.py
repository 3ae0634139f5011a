"""Adapts recognizers of every family to one set of functions, for `api`."""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import numpy as np

from .config import bundled, hybrid_folder, packed_recognizer
from .decoding.options import GraphOptions, SearchOptions
from .transcriber import batch, folder
from .transcriber.transcriber import Search, Transcriber
from .transcript import Transcript, Word, join_words

Options = TypeVar("Options", GraphOptions, SearchOptions)
Aligned = tuple[list[Word], list[Word]] | None  # words and phones


class Family(NamedTuple):
    """A loaded model."""

    sample_rate: int
    language: str  # for text normalization
    reader: Callable[[int, float | None], batch.Reader]  # (nbest, seconds per stream step)
    align: Callable[[Iterable[np.ndarray], str, str | None], Aligned]  # (samples, text, lexicon)


def open_model(model: str | Path, runtime: str, options: dict[str, Any]) -> Family:
    """See `api.load`."""
    if runtime not in ("auto", "jax", "onnx"):
        raise ValueError(f"`runtime` must be auto, jax or onnx, got {runtime!r}.")
    if (hybrid := hybrid_folder.find(model)) is not None:
        if runtime == "onnx":
            raise ValueError(f"{model} is a hybrid, not an ONNX export; leave out `--runtime`.")
        return _open_hybrid(hybrid, runtime, _choose(GraphOptions, options, model))
    if model in bundled.shipped() and not Path(model, "config.json").exists():
        path = bundled.shipped_file(str(model))
        if options.get("beam") != 1:
            options = bundled.shipped_search(str(model)) | options
    elif not (path := Path(model)).exists():
        raise ValueError(
            f"{model}: there is no such folder or file, nor a bundled model of that name "
            f"({', '.join(sorted([*bundled.shipped(), *hybrid_folder.shipped()]))})."
        )
    search = _choose(SearchOptions, options, model)
    search.check()
    if runtime == "onnx" or (runtime == "auto" and (path / folder.MANIFEST).exists()):
        return _of_transcriber(_open_export(path, search), Search(beam=search.beam))
    from .runtime import packed_transducer

    path = packed_recognizer.run_file(path) if path.is_dir() else path
    if runtime == "jax" or search.combine:
        return _open_jax(path, search, functools.partial(packed_transducer.read, path))
    transcriber = packed_transducer.read(path, search.weighted_paths, search.length_reward)
    return _of_transcriber(transcriber, Search(beam=search.beam, prune=math.inf))


def _choose(kind: type[Options], options: dict[str, Any], model: object) -> Options:
    known = [field.name for field in dataclasses.fields(kind)]
    if unknown := sorted(set(options) - set(known)):
        raise ValueError(f"{model} has no option `{unknown[0]}`; it takes {', '.join(known)}.")
    return kind(**options)


def _open_hybrid(path: Path, runtime: str, options: GraphOptions) -> Family:
    from .decoding import word_search
    from .runtime import packed_hybrid

    model = packed_hybrid.read(path / hybrid_folder.PACKED)
    open_search = functools.cache(
        lambda: options.open_run(path, None if runtime == "jax" else model)
    )

    if options != GraphOptions():  # else build the graph lazily: alignment does not need it
        open_search()

    def reader(nbest: int, part_seconds: float | None) -> batch.Reader:
        if part_seconds is not None:
            raise ValueError(f"{path} is a hybrid, which cannot stream; leave out `--stream`.")
        search = open_search()

        def read(waveform: np.ndarray) -> tuple[list[Transcript], list[Word]]:
            if nbest > 1:
                return word_search.transcribe_nbest(search, [waveform], nbest)[0], []
            transcript, words = word_search.transcribe_words(search, waveform)
            return [transcript], words

        return batch.Reader(model.data.sample_rate, read, word_search.LONGEST_SECONDS)

    def align(blocks: Iterable[np.ndarray], said: str, lexicon: str | None) -> Aligned:
        from .graphs import pronunciations

        spoken = pronunciations.of_run(path, lexicon, said.split())
        if (found := packed_hybrid.align(model, blocks, said.split(), spoken)) is None:
            return None
        phones, words = ([Word(x.label, x.start, x.end) for x in tier] for tier in found)
        return words, phones

    return Family(model.data.sample_rate, model.data.language, reader, align)


def _of_transcriber(transcriber: Transcriber, search: Search) -> Family:
    def reader(nbest: int, part_seconds: float | None) -> batch.Reader:
        listed, stream = dataclasses.replace(search, nbest=nbest), part_seconds is not None
        return batch.open_transducer(
            transcriber, listed, stream=stream, part_seconds=part_seconds or 0.0
        )

    def align(blocks: Iterable[np.ndarray], said: str, lexicon: str | None) -> Aligned:
        if lexicon is not None:
            raise ValueError("a transducer aligns letters, not phones; leave out `lexicon`.")
        words = transcriber.align(blocks, said)
        return None if words is None else (words, [])

    return Family(
        transcriber.sample_rate, transcriber.manifest.get("language", "en"), reader, align
    )


def _open_export(path: Path, options: SearchOptions) -> Transcriber:
    if options.combine:
        raise ValueError("`--combine` takes packed recognizers, not exported ones.")
    if options.language_model is not None:
        raise ValueError(
            "`--language-model` is for packed recognizers: language models are exported with their "
            "recognizer, see `gossamer export --help`."
        )
    try:
        return Transcriber(path)
    except ImportError as error:
        raise ValueError(
            f"an export needs {error.name}: pip install '.[export]' in a checkout of gossamer."
        ) from error


def _open_jax(path: Path, options: SearchOptions, packed: Callable[[], Transcriber]) -> Family:
    from .decoding import recognizer, streaming
    from .features.mel import HOP_SECONDS, STACK

    model = options.join_partners(recognizer.load(path))
    data, sizes = model.config.data, model.config.model
    search = {"beam": options.beam, "language_models": options.load_models(model.vocabulary)}
    frame_seconds = HOP_SECONDS * STACK * sizes.reduction

    def reader(nbest: int, part_seconds: float | None) -> batch.Reader:
        def read(waveform: np.ndarray) -> tuple[list[Transcript], list[Word]]:
            (transcripts,) = recognizer.transcribe_nbest(model, [waveform], nbest=nbest, **search)
            return transcripts, join_words(transcripts[0].labels, frame_seconds)

        follow = None
        if part_seconds is not None:
            follow = functools.partial(streaming.Stream, model, part_seconds=part_seconds)
            follow()  # refuses a model that cannot stream
        return batch.Reader(data.sample_rate, read, sizes.longest_seconds, follow, frame_seconds)

    def align(*arguments: Any) -> Aligned:
        return _of_transcriber(packed(), Search()).align(*arguments)

    return Family(data.sample_rate, data.language, reader, align)
