"""LSTM transducers: bundled, of a run or exported; in NumPy, JAX or ONNX Runtime."""

import dataclasses
import functools
import math
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ..config import bundled, hybrid_folder, packed_recognizer
from ..decoding.options import BiasOptions, SearchOptions
from ..pipeline import transducer
from ..pipeline.engine import Aligned, Engine, Piece, Result, one_by_one
from ..transcriber import folder
from ..transcriber.scorers import TextBias
from ..transcriber.transcriber import Search, Transcriber
from ..transcript import join_words
from .record import Family, Model, as_options, name_options, pop_bias

if TYPE_CHECKING:
    from ..decoding.biasing import Bias

_KEPT_BIASES = 16  # of recordings that bring their own hotwords, and are decoded by turns


def _open(model: Model, runtime: str, options: dict[str, Any]) -> Engine:
    bias = pop_bias(options)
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
        options.setdefault("beam", BiasOptions.BEAM)
    search = as_options(SearchOptions, options, model)
    search.check()
    if bias and (search.beam == 1 or runtime == "jax"):
        raise ValueError(
            "hotwords need a beam search in NumPy; leave out `--beam 1` and `--runtime jax`."
        )

    if runtime == "onnx" or (runtime == "auto" and (path / folder.MANIFEST).exists()):
        return _host_engine(_open_export(path, search), Search(beam=search.beam), bias)
    if path.is_dir():
        path = packed_recognizer.run_file(path)
    return _open_jax(path, search) if runtime == "jax" else _open_packed(path, search, bias)


def _open_packed(path: Path, options: SearchOptions, bias: "Bias | None") -> Engine:
    """Opens a packed transducer and its language models, in NumPy."""
    from ..graphs import spelling
    from ..runtime import packed_transducer

    language_models, ngram_file = options.weighted_paths, options.language_model
    search = Search(beam=options.beam, prune=math.inf)
    if not (bias and ngram_file and spelling.is_arpa(ngram_file)):
        transcriber = packed_transducer.read(path, language_models, options.length_reward)
        return _host_engine(transcriber, search, bias)

    # N-grams all but forbid the words that they lack, which no bonus makes up for. So the hotwords
    # are mixed into the n-grams.
    from ..decoding import hotwords

    del language_models["external"]
    transcriber = packed_transducer.read(path, language_models, options.length_reward)
    mixed = hotwords.mix_ngrams(ngram_file, bias, transcriber.manifest["language"])
    external = packed_transducer.speller(spelling.Spelling(mixed, transcriber.vocabulary))
    search = dataclasses.replace(search, external_weight=options.language_weight)
    return _host_engine(transcriber.replace(external=external), search)


def _open_export(path: Path, options: SearchOptions) -> Transcriber:
    """Opens an exported transducer, in ONNX Runtime."""
    if options.language_model is not None:
        raise ValueError(
            "`--language-model` is for packed recognizers: language models are exported with their "
            "recognizer, see `gossamer export --help`."
        )
    return Transcriber(path)


def _host_engine(transcriber: Transcriber, search: Search, bias: "Bias | None" = None) -> Engine:
    """Makes the engine of a transducer in NumPy or ONNX Runtime, with hotwords and alignment."""
    texts = ("", *transcriber.vocabulary.characters)  # the label 0 is the blank

    @functools.lru_cache(_KEPT_BIASES)
    def engine_with(words_of_recording: "Bias | None") -> Engine:
        if bias is None and words_of_recording is None:
            return transducer.make_engine(transcriber, search)
        from ..decoding import biasing

        joined = biasing.join(bias, words_of_recording)
        assert joined is not None
        beam = BiasOptions.BEAM if search.beam == 1 else search.beam  # greedy search prunes them
        biased = transcriber.replace(bias=TextBias(joined.advance, texts))
        return transducer.make_engine(biased, dataclasses.replace(search, beam=beam))

    def transcribe(pieces: Sequence[Piece], nbest: int) -> list[Result]:
        return [engine_with(piece.context.bias).transcribe([piece], nbest)[0] for piece in pieces]

    def align(blocks: Iterable[np.ndarray], text: str, lexicon: str | None) -> Aligned:
        from .. import _aligning

        return _aligning.by_transducer(transcriber, blocks, text, lexicon)

    return dataclasses.replace(
        engine_with(None), transcribe=transcribe, align=align, takes_words=True
    )


def _open_jax(path: Path, options: SearchOptions) -> Engine:
    """Opens a packed transducer in JAX."""
    from ..decoding import recognizer
    from ..features.mel import HOP_SECONDS, STACK

    model = recognizer.load(path)
    language_models = options.load_models(model.vocabulary)
    # Of an encoder frame: features are stacked, and the encoder reduces them further.
    frame_seconds = HOP_SECONDS * STACK * model.config.model.reduction

    def transcribe(waveform: np.ndarray, nbest: int) -> Result:
        (transcripts,) = recognizer.transcribe_nbest(
            model, [waveform], nbest=nbest, beam=options.beam, language_models=language_models
        )
        return Result(transcripts, join_words(transcripts[0].labels, frame_seconds))

    def align(blocks: Iterable[np.ndarray], text: str, lexicon: str | None) -> Aligned:
        from .. import _aligning
        from ..runtime import packed_transducer

        return _aligning.by_transducer(packed_transducer.read(path), blocks, text, lexicon)

    return Engine(
        model.config.data.sample_rate,
        model.config.model.longest_seconds,
        one_by_one(transcribe),
        max_nbest=options.beam,
        frame_seconds=frame_seconds,
        align=align,
    )


FAMILY = Family(
    "a transducer",
    lambda _model: True,
    _open,
    options=name_options(SearchOptions),
    advice="leave it out, or name another model, as by `--model whisper-base`",
    runs_in_onnx=True,
)
