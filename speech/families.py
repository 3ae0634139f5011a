"""The families of recognizers: how each is told from a model's name, and opened as an `Engine`.

To add a family, write a function that opens a model as a `pipeline.engine.Engine`, and list it in
`_FAMILIES` with a test for its names. Import its networks inside that function: the default model
must start without JAX.
"""

import dataclasses
import functools
import math
import warnings
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from .config import bundled, hybrid_folder, packed_recognizer
from .config.pretrained import is_parakeet, is_pretrained
from .decoding.options import (
    BiasOptions,
    GraphOptions,
    ParakeetOptions,
    SearchOptions,
    WhisperOptions,
)
from .pipeline import transducer
from .pipeline.engine import Aligned, Engine, Result, one_by_one
from .transcriber import folder
from .transcriber.scorers import TextBias
from .transcriber.transcriber import Search, Transcriber
from .transcript import join_words

if TYPE_CHECKING:
    from .decoding.biasing import Bias

_BIASED_BEAM = 4  # default beam width with hotwords, for a model that otherwise searches greedily
_PARAKEET_BEAM = 16  # the same for Parakeet, whose pruning makes a wide beam cheap


def open_model(model: str | Path, runtime: str, options: dict[str, Any]) -> Engine:
    """Opens a model of any family; `api.load` describes the arguments."""
    if runtime not in ("auto", "jax", "onnx"):
        raise ValueError(f"`runtime` must be auto, jax or onnx, got {runtime!r}.")
    for name in sorted(options.keys() & {"nbest", "channel", "audio_stream"}):
        raise ValueError(f"`load` has no option `{name}`; give it to `transcribe`.")
    open_engine = next(opener for is_member, opener in _FAMILIES if is_member(model))
    return open_engine(model, runtime, options)


def _open_whisper(model: str | Path, runtime: str, options: dict[str, Any]) -> Engine:
    """Whisper, in JAX."""
    if runtime == "onnx":
        raise ValueError(f"{model} is Whisper, not an ONNX export; leave out `--runtime`.")
    bias = _pop_bias(options)
    beam = options.pop("beam", _BIASED_BEAM if bias else 1)
    SearchOptions(beam=beam).check()
    whisper_options = _as_options(WhisperOptions, options, model)
    from .whisper.recognizer import Whisper

    return Whisper(model, whisper_options, beam, bias).engine()


def _open_parakeet(model: str | Path, runtime: str, options: dict[str, Any]) -> Engine:
    """Parakeet, in JAX."""
    if runtime == "onnx":
        raise ValueError(f"{model} is Parakeet, not an ONNX export; leave out `--runtime`.")
    from .graphs.spelling import is_arpa

    # A text of the domain becomes n-grams of the model's tokens; n-grams of words are a bias.
    domain = options.get("domain")
    text = {"domain": Path(options.pop("domain"))} if domain and not is_arpa(domain) else {}
    bias = _pop_bias(options)
    if (bias or text) and options.setdefault("beam", _PARAKEET_BEAM) == 1:
        raise ValueError("own words need a beam search; leave out `--beam 1`.")
    parakeet_options = _as_options(ParakeetOptions, options | text, model)
    from .parakeet.recognizer import Parakeet

    return Parakeet(model, parakeet_options, bias).engine()


def _open_hybrid(model: str | Path, runtime: str, options: dict[str, Any]) -> Engine:
    """A hybrid: an acoustic model in NumPy or JAX, and a search in a graph of words."""
    from .decoding import word_search
    from .runtime import packed_hybrid

    if runtime == "onnx":
        raise ValueError(f"{model} is a hybrid, not an ONNX export; leave out `--runtime`.")
    bias = _pop_bias(options)
    graph_options = _as_graph_options(options, model)
    path = hybrid_folder.find(model)
    assert path is not None
    network = packed_hybrid.read(path / hybrid_folder.PACKED)

    @functools.cache
    def open_search() -> word_search.WordSearch:
        search = graph_options.open_run(path, None if runtime == "jax" else network)
        if bias is None:
            return search
        from .decoding import hotwords

        return hotwords.add_to_graph(search, path, bias)

    # Bad options are refused at once. Without options the graph can wait: alignment needs none.
    if bias or graph_options != GraphOptions():
        open_search()

    def transcribe(waveform: np.ndarray, nbest: int) -> Result:
        if nbest > 1:
            return Result(*word_search.transcribe_nbest_words(open_search(), waveform, nbest))
        best, words = word_search.transcribe_words(open_search(), waveform)
        return Result([best], words)

    def align(blocks: Iterable[np.ndarray], text: str, lexicon: str | None) -> Aligned:
        from . import _aligning

        return _aligning.by_hybrid(network, path, blocks, text, lexicon)

    return Engine(
        network.data.sample_rate,
        word_search.LONGEST_SECONDS,
        one_by_one(transcribe),
        prepare=open_search,
        align=align,
    )


def _open_transducer(model: str | Path, runtime: str, options: dict[str, Any]) -> Engine:
    """An LSTM transducer: bundled, of a run or exported; in NumPy, JAX or ONNX Runtime."""
    bias = _pop_bias(options)
    if model in bundled.shipped() and not Path(model, "config.json").exists():
        path = bundled.shipped_file(str(model))
        if options.get("beam") != 1:  # greedy search takes none of the bundled language models
            options = bundled.shipped_search(str(model)) | options
    elif not (path := Path(model)).exists():
        if isinstance(model, Path):
            packed_recognizer.run_file(path)  # raises, with the command that makes a run
        raise ValueError(
            f"{model}: there is no such folder or file, nor a bundled model of that name "
            f"({', '.join(sorted([*bundled.shipped(), *hybrid_folder.shipped()]))}); pretrained "
            "ones are named like parakeet, whisper-base or openai/whisper-base."
        )
    if bias:
        options.setdefault("beam", _BIASED_BEAM)
    search = _as_options(SearchOptions, options, model)
    search.check()
    needs_jax = runtime == "jax" or bool(search.combine)
    if bias and (search.beam == 1 or needs_jax):
        raise ValueError(
            "own words need a beam search in NumPy; leave out `--beam 1`, `--runtime jax` and "
            "`--combine`."
        )

    if runtime == "onnx" or (runtime == "auto" and (path / folder.MANIFEST).exists()):
        return _host_engine(_open_export(path, search), Search(beam=search.beam), bias)
    if path.is_dir():
        path = packed_recognizer.run_file(path)
    return _open_jax(path, search) if needs_jax else _open_packed(path, search, bias)


# A test of a model's name, and the function that opens it. The first family that fits is taken.
_FAMILIES = (
    (hybrid_folder.find, _open_hybrid),
    (is_parakeet, _open_parakeet),
    (is_pretrained, _open_whisper),  # which also explains a model of another kind
    (lambda _model: True, _open_transducer),  # which also explains a name that nobody knows
)


def _open_packed(path: Path, options: SearchOptions, bias: "Bias | None") -> Engine:
    """A packed transducer and its language models, in NumPy."""
    from .graphs import spelling
    from .runtime import packed_transducer

    language_models, ngram_file = options.weighted_paths, options.language_model
    search = Search(beam=options.beam, prune=math.inf)
    if not (bias and ngram_file and spelling.is_arpa(ngram_file)):
        transcriber = packed_transducer.read(path, language_models, options.length_reward)
        return _host_engine(transcriber, search, bias)

    # N-grams all but forbid the words that they lack, which no bonus makes up for. So the hotwords
    # are mixed into the n-grams.
    from .decoding import hotwords

    del language_models["external"]
    transcriber = packed_transducer.read(path, language_models, options.length_reward)
    mixed = hotwords.mix_ngrams(ngram_file, bias, transcriber.manifest["language"])
    external = packed_transducer.speller(spelling.Spelling(mixed, transcriber.vocabulary))
    search = dataclasses.replace(search, external_weight=options.language_weight)
    return _host_engine(transcriber.replace(external=external), search)


def _open_export(path: Path, options: SearchOptions) -> Transcriber:
    """An exported transducer, in ONNX Runtime."""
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


def _host_engine(transcriber: Transcriber, search: Search, bias: "Bias | None" = None) -> Engine:
    """The engine of a transducer in NumPy or ONNX Runtime, with hotwords and alignment."""
    if bias is not None:
        texts = ("", *transcriber.vocabulary.characters)  # the label 0 is the blank
        transcriber = transcriber.replace(bias=TextBias(bias.advance, texts))

    def align(blocks: Iterable[np.ndarray], text: str, lexicon: str | None) -> Aligned:
        from . import _aligning

        return _aligning.by_transducer(transcriber, blocks, text, lexicon)

    return dataclasses.replace(transducer.make_engine(transcriber, search), align=align)


def _open_jax(path: Path, options: SearchOptions) -> Engine:
    """A packed transducer, or an ensemble of them, in JAX."""
    from .decoding import recognizer, streaming
    from .features.mel import HOP_SECONDS, STACK

    model = options.join_partners(recognizer.load(path))
    language_models = options.load_models(model.vocabulary)
    frame_seconds = HOP_SECONDS * STACK * model.config.model.reduction

    def transcribe(waveform: np.ndarray, nbest: int) -> Result:
        (transcripts,) = recognizer.transcribe_nbest(
            model, [waveform], nbest=nbest, beam=options.beam, language_models=language_models
        )
        return Result(transcripts, join_words(transcripts[0].labels, frame_seconds))

    def align(blocks: Iterable[np.ndarray], text: str, lexicon: str | None) -> Aligned:
        from . import _aligning
        from .runtime import packed_transducer

        return _aligning.by_transducer(packed_transducer.read(path), blocks, text, lexicon)

    return Engine(
        model.config.data.sample_rate,
        model.config.model.longest_seconds,
        one_by_one(transcribe),
        max_nbest=options.beam,
        start_stream=lambda part_seconds: streaming.Stream(model, part_seconds=part_seconds),
        frame_seconds=frame_seconds,
        align=align,
    )


def _pop_bias(options: dict[str, Any]) -> "Bias | None":
    """Removes the options of hotwords from `options`, and reads their files."""
    words, domain = options.pop("words", None), options.pop("domain", None)
    boost = options.pop("boost", BiasOptions.boost)
    if words is None and domain is None:
        return None
    from .decoding import biasing

    return biasing.Bias(biasing.read_words(words), biasing.read_domain(domain), boost)


def _as_graph_options(options: dict[str, Any], model: str | Path) -> GraphOptions:
    """The options of a hybrid, whose pruning threshold `load` calls `graph_beam`."""
    if "beam" in options:
        if "graph_beam" in options:
            raise ValueError(f"{model} is a hybrid; give `graph_beam`, and leave out `beam`.")
        warnings.warn(
            f"{model} is a hybrid, where `beam` is no number of hypotheses but a threshold in "
            "nats, 14 by default; a lower one makes more errors. Leave it out, or write "
            "`graph_beam`.",
            stacklevel=5,  # the caller of `load`
        )
    elif "graph_beam" in options:
        options["beam"] = options.pop("graph_beam")
    return _as_options(GraphOptions, options, model)


def _as_options(options_class: Any, options: dict[str, Any], model: str | Path) -> Any:
    """Builds a dataclass of options, and refuses a name that is no field of it."""
    known = [field.name for field in dataclasses.fields(options_class)]
    if unknown := sorted(set(options) - set(known)):
        offered = ", ".join(known)
        if options_class is GraphOptions:
            offered = offered.replace("beam", "graph_beam")
        raise ValueError(f"{model} has no option `{unknown[0]}`; it takes {offered}.")
    return options_class(**options)
