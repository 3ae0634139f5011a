"""Adapts recognizers of every family to one set of functions, for `api`."""

import dataclasses
import functools
import json
import math
import os
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from .config import bundled, hybrid_folder, packed_recognizer, whisper_folder
from .decoding.options import BiasOptions, GraphOptions, SearchOptions, WhisperOptions
from .transcriber import batch, folder
from .transcriber._pipeline import Engine
from .transcriber.networks import StepNetwork
from .transcriber.transcriber import Search, Transcriber
from .transcript import Transcript, Word, join_words

if TYPE_CHECKING:
    from ._aligning import Aligned
    from .decoding.biasing import Bias

_BIASED_BEAM = 4  # of a model that would search greedily
_HUB_NAME = re.compile(r"(?!runs/)(?P<owner>\w[\w.-]*)/[\w.-]+(@\S+)?")  # OWNER/NAME@REVISION


class Family(NamedTuple):
    """A loaded model."""

    sample_rate: int
    engine: Callable[[int, float | None], Engine]  # (nbest, seconds per step of partial results)
    align: Callable[[Iterable[np.ndarray], str, str | None], "Aligned"]  # (samples, text, lexicon)


def is_whisper(model: str | Path) -> bool:
    """Whether it is a folder of transformers, PEFT or a run, or looks like a name on the hub."""
    if whisper_folder.is_run(model) or os.path.isfile(Path(model, "adapter_config.json")):
        return True
    try:
        return "model_type" in json.loads(Path(model, "config.json").read_bytes())
    except (OSError, ValueError, TypeError):
        name = isinstance(model, str) and _HUB_NAME.fullmatch(model)
        return bool(name) and not Path(name["owner"]).exists()


def open_model(model: str | Path, runtime: str, options: dict[str, Any]) -> Family:
    """See `api.load`."""
    if runtime not in ("auto", "jax", "onnx"):
        raise ValueError(f"`runtime` must be auto, jax or onnx, got {runtime!r}.")
    hybrid = hybrid_folder.find(model)
    if runtime == "onnx" and (hybrid or is_whisper(model)):
        kind = "a hybrid" if hybrid else "Whisper"
        raise ValueError(f"{model} is {kind}, not an ONNX export; leave out `--runtime`.")
    bias = _read_bias(options)
    if hybrid is not None:
        return _open_hybrid(hybrid, runtime, _choose(GraphOptions, options, model), bias)
    if is_whisper(model):
        beam = options.pop("beam", _BIASED_BEAM if bias else 1)
        SearchOptions(beam=beam).check()
        return _open_whisper(model, _choose(WhisperOptions, options, model), beam, bias)
    if model in bundled.shipped() and not Path(model, "config.json").exists():
        path = bundled.shipped_file(str(model))
        if options.get("beam") != 1:
            options = bundled.shipped_search(str(model)) | options
    elif not (path := Path(model)).exists():
        if isinstance(model, Path):
            packed_recognizer.run_file(path)  # raises, with the command that makes a run
        raise ValueError(
            f"{model}: there is no such folder or file, nor a bundled model of that name "
            f"({', '.join(sorted([*bundled.shipped(), *hybrid_folder.shipped()]))}); Whisper's "
            "names are like openai/whisper-base."
        )
    search = _choose(SearchOptions, ({"beam": _BIASED_BEAM} if bias else {}) | options, model)
    search.check()
    if bias and (search.beam == 1 or runtime == "jax" or search.combine):
        raise ValueError(
            "own words need a beam search in NumPy; leave out `--beam 1`, `--runtime jax` and "
            "`--combine`."
        )
    if runtime == "onnx" or (runtime == "auto" and (path / folder.MANIFEST).exists()):
        return _of_transcriber(_open_export(path, search), Search(beam=search.beam), bias)
    path = packed_recognizer.run_file(path) if path.is_dir() else path
    if runtime == "jax" or search.combine:
        return _open_jax(path, search)
    return _open_packed(path, search, bias)


def _choose(kind: Any, options: dict[str, Any], model: object) -> Any:
    known = [field.name for field in dataclasses.fields(kind)]
    if unknown := sorted(set(options) - set(known)):
        raise ValueError(f"{model} has no option `{unknown[0]}`; it takes {', '.join(known)}.")
    return kind(**options)


def _read_bias(options: dict[str, Any]) -> "Bias | None":
    """Takes the options of own words out of the others."""
    own = BiasOptions(
        **{x.name: options.pop(x.name, x.default) for x in dataclasses.fields(BiasOptions)}
    )
    if own.words is None and own.domain is None:
        return None
    from .decoding import biasing

    return biasing.Bias(biasing.read_words(own.words), biasing.read_domain(own.domain), own.boost)


def _open_whisper(
    model: str | Path, options: WhisperOptions, beam: int, bias: "Bias | None"
) -> Family:
    from .whisper.recognizer import RATE, Whisper

    whisper = Whisper(model, options, beam, bias)

    def align(blocks: Iterable[np.ndarray], text: str, lexicon: str | None) -> "Aligned":
        from . import _aligning

        _refuse_lexicon(lexicon)
        return _aligning.by_transcript(whisper.engine(), blocks, text)

    return Family(RATE, lambda nbest, _: whisper.engine(nbest), align)


def _open_hybrid(path: Path, runtime: str, options: GraphOptions, bias: "Bias | None") -> Family:
    from .decoding import word_search
    from .runtime import packed_hybrid

    model = packed_hybrid.read(path / hybrid_folder.PACKED)

    @functools.cache
    def open_search() -> word_search.WordSearch:
        search = options.open_run(path, None if runtime == "jax" else model)
        if bias is None:
            return search
        from .decoding import hotwords

        return hotwords.add_to_graph(search, path, bias)

    if bias or options != GraphOptions():  # else the graph can wait: alignment does not need it
        open_search()

    def engine(nbest: int, part_seconds: float | None) -> Engine:
        search = open_search()

        def read(waveform: np.ndarray) -> tuple[list[Transcript], list[Word]]:
            if nbest > 1:
                return word_search.transcribe_nbest(search, [waveform], nbest)[0], []
            transcript, words = word_search.transcribe_words(search, waveform)
            return [transcript], words

        return batch._as_engine(
            batch.Reader(model.data.sample_rate, read, word_search.LONGEST_SECONDS)
        )

    def align(blocks: Iterable[np.ndarray], text: str, lexicon: str | None) -> "Aligned":
        from . import _aligning

        return _aligning.by_hybrid(model, path, blocks, text, lexicon)

    return Family(model.data.sample_rate, engine, align)


def _open_packed(path: Path, options: SearchOptions, bias: "Bias | None") -> Family:
    from .graphs import spelling
    from .runtime import packed_transducer

    models, ngrams = options.weighted_paths, options.language_model
    search = Search(beam=options.beam, prune=math.inf)
    if not (bias and ngrams and spelling.is_arpa(ngrams)):
        return _of_transcriber(
            packed_transducer.read(path, models, options.length_reward), search, bias
        )
    from .decoding import hotwords

    # N-grams all but forbid words that they lack, so the own ones join them.
    del models["external"]
    transcriber = packed_transducer.read(path, models, options.length_reward)
    mixed = hotwords.mix_ngrams(ngrams, bias, transcriber.manifest["language"])
    network = packed_transducer.speller(spelling.Spelling(mixed, transcriber._vocabulary))
    transcriber._models["external"] = StepNetwork(network)
    return _of_transcriber(
        transcriber, dataclasses.replace(search, external_weight=options.language_weight)
    )


def _of_transcriber(transcriber: Transcriber, search: Search, bias: "Bias | None" = None) -> Family:
    if bias is not None:
        from .decoding.hotwords import BiasNetwork

        transcriber._bias = functools.partial(BiasNetwork, bias, transcriber.manifest["vocabulary"])

    def engine(nbest: int, part_seconds: float | None) -> Engine:
        listed = dataclasses.replace(search, nbest=nbest)
        stream = part_seconds is not None and transcriber.is_streaming
        return batch._as_engine(
            batch.open_transducer(
                transcriber, listed, stream=stream, part_seconds=part_seconds or 0.0
            )
        )

    def align(blocks: Iterable[np.ndarray], text: str, lexicon: str | None) -> "Aligned":
        from . import _aligning

        _refuse_lexicon(lexicon)
        return _aligning.by_transducer(transcriber, blocks, text)

    return Family(transcriber.sample_rate, engine, align)


def _refuse_lexicon(lexicon: str | None) -> None:
    if lexicon is not None:
        raise ValueError("only hybrids align phones; leave out `lexicon`.")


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


def _open_jax(path: Path, options: SearchOptions) -> Family:
    from .decoding import recognizer, streaming
    from .features.mel import HOP_SECONDS, STACK

    model = options.join_partners(recognizer.load(path))
    data, sizes = model.config.data, model.config.model
    search = {"beam": options.beam, "language_models": options.load_models(model.vocabulary)}
    frame_seconds = HOP_SECONDS * STACK * sizes.reduction

    def engine(nbest: int, part_seconds: float | None) -> Engine:
        def read(waveform: np.ndarray) -> tuple[list[Transcript], list[Word]]:
            (transcripts,) = recognizer.transcribe_nbest(model, [waveform], nbest=nbest, **search)
            return transcripts, join_words(transcripts[0].labels, frame_seconds)

        follow = None
        if part_seconds is not None:
            follow = functools.partial(streaming.Stream, model, part_seconds=part_seconds)
            follow()  # refuses a model that cannot stream
        return batch._as_engine(
            batch.Reader(data.sample_rate, read, sizes.longest_seconds, follow, frame_seconds)
        )

    def align(*arguments: Any) -> "Aligned":
        return _open_packed(path, SearchOptions(), None).align(*arguments)

    return Family(data.sample_rate, engine, align)
