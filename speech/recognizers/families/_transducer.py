"""Transducers: bundled, of a run, exported or a user's own; in NumPy, JAX or ONNX Runtime.

A `Transcriber` holds a transducer's networks and searches on the host; an `Engine` wraps it for the
pipeline, which passes it chunks of audio (`Piece`). A `Bias` holds hotwords. A *packed* model is
one safetensors file, a *bundled* or *shipped* one comes with the package, and an *export* is a
folder of ONNX files. The *external* language model's score is added, and the *source* model's
subtracted (density ratio).
"""

import dataclasses
import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ...config import bundled, hybrid_folder, packed_module, packed_recognizer
from ...decoding.options import BiasOptions, SearchOptions
from ...pipeline import transducer
from ...pipeline.engine import Aligned, Engine, Piece, Result
from ...runtime.transcriber import folder
from ...runtime.transcriber.networks import Runnable
from ...runtime.transcriber.scorers import TextBias
from ...runtime.transcriber.transcriber import Search, Transcriber
from . import _test_sets
from .record import Family, Model, as_options, name_options, pop_bias

if TYPE_CHECKING:
    from ...decoding.biasing import Bias
    from ...graphs.spelling import Spelling
    from ...text import Vocabulary
    from ..transducer.module_transducer import LoadedModule

_KEPT_BIASES = 16  # cached engines, for interleaved recordings that have their own hotwords


def _open(model: Model, runtime: str, options: dict[str, Any]) -> Engine:
    """Loads a bundled, packed or exported transducer, and builds its engine from `options`."""
    bias = pop_bias(options)
    module = options.pop("module", None)  # the user's own, for a file that holds only weights
    cache_frames = options.pop("cache_frames", False)
    # A run folder, which has a config.json, takes precedence over a bundled model of its name.
    if model in bundled.shipped() and not Path(model, "config.json").exists():
        path = bundled.shipped_file(str(model))
        if options.get("beam") != 1:  # greedy search takes none of the bundled language models
            default_options = bundled.shipped_search(str(model))
            options = default_options | options
    else:
        path = _find_user_model(model)
    if bias:
        options.setdefault("beam", BiasOptions.BEAM)
    search = as_options(SearchOptions, options, model)
    search.check()
    if bias and search.beam == 1:
        raise ValueError("hotwords need a beam search; leave out `--beam 1`.")

    in_onnx = runtime == "onnx" or (runtime == "auto" and (path / folder.MANIFEST).exists())
    if in_onnx:
        if module is not None:
            raise ValueError(f"{model} is an ONNX export, which needs no `module`; leave it out.")
        engine = _build_engine(_open_export(path, search), Search(beam=search.beam), bias)
        return _keep_on_host(engine, "this is an ONNX export; load the model that it was made from")
    if path.is_dir():  # a training run, which holds the model's file
        path = packed_recognizer.run_file(path)
    in_jax = runtime == "jax"
    loaded = _load_in_jax(path, module, in_jax=in_jax, cache_frames=cache_frames)
    transcriber = (
        loaded.transcriber if loaded else open_transcriber(path, cache_frames=cache_frames)
    )
    # A word n-gram model all but forbids the words that it lacks, which no bonus makes up for. So
    # hotwords are mixed into such a model, and else get a bonus in the beam search.
    ngrams = _read_ngrams(transcriber, search, bias)
    bias = None if "external" in ngrams else bias
    transcriber = add_language_models(transcriber, search, ngrams, in_jax=in_jax)
    engine = _build_engine(transcriber, make_search(search), bias)
    if bias:
        return _keep_on_host(engine, "only that search has hotwords (`words`, `domain`)")
    open_batched = _test_sets.prepare(loaded or path, search, ngrams, cache_frames=cache_frames)
    return dataclasses.replace(engine, open_batched=functools.cache(open_batched))


def _keep_on_host(engine: Engine, reason: str) -> Engine:
    """Returns an engine that searches test sets on the CPU, and logs the `reason` once."""
    open_batched = functools.partial(_test_sets.stay_on_host, reason)
    return dataclasses.replace(engine, open_batched=functools.cache(open_batched))


def _find_user_model(model: Model) -> Path:
    """Returns the path of a model that is not bundled; raises `ValueError` if nothing is there."""
    path = Path(model)
    if path.exists():
        return path
    if isinstance(model, Path):
        packed_recognizer.run_file(path)  # raises, with the command that trains a model there
    raise ValueError(
        f"{model}: there is no such folder or file, nor a bundled model of that name "
        f"({', '.join(sorted([*bundled.shipped(), *hybrid_folder.shipped()]))}); pretrained "
        "ones are named like parakeet, whisper-base or openai/whisper-base."
    )


def open_transcriber(path: Path, *, cache_frames: bool = False) -> Transcriber:
    """Opens the file of one of our own transducers in NumPy, without language models.

    With `cache_frames`, its frozen encoder, if it has one, keeps its frames on disk.
    """
    from ...runtime import packed_transducer, trunk

    transcriber = packed_transducer.read(path)
    if not (cache_frames and isinstance(transcriber.front_end, trunk.Trunk)):
        return transcriber
    cached = trunk.CachedTrunk(transcriber.front_end)
    return Transcriber.of(transcriber.manifest, cached, transcriber.networks)


def _load_in_jax(
    path: Path, module: Any, *, in_jax: bool, cache_frames: bool
) -> "LoadedModule | None":
    """Opens the file of a transducer in JAX; returns None if it is to run in NumPy.

    Args:
        path: the file.
        module: the user's module that it was saved from. It runs in JAX.
        in_jax: whether one of our own transducers runs in JAX too.
        cache_frames: see `open_transcriber`.
    """
    # Only the file of a user's own module has such a description.
    if (description := packed_module.read_description(path)) is not None:
        if module is None:
            name = f"{description.class_name:.80}"
            raise ValueError(
                f"{path} holds the weights of a {name}, but no code. Load it in Python, beside "
                f"that class: `gossamer.speech.load(path, module={name}(...))`."
            )
        from ..transducer import module_file

        return module_file.load(path, module, description)
    if module is None and not in_jax:
        return None
    from ..transducer import module_transducer, recognizer

    if module is not None and not recognizer.is_ours(module):
        raise ValueError(
            f"{path} holds a `speech.Transducer`, which `module` is not; leave out `module`."
        )
    # The module's policy supplies any quantizer of the user's own.
    model = recognizer.load(path, getattr(module, "policy", None))
    return module_transducer.of_recognizer(model, cached=cache_frames)


def add_language_models(
    transcriber: Transcriber,
    options: SearchOptions,
    ngrams: Mapping[str, "Spelling"] | None = None,
    *,
    in_jax: bool = False,
) -> Transcriber:
    """Returns a transducer with the language models that the options name; see `make_search`.

    `ngrams` are those among them that `_read_ngrams` has read already.
    """
    from ...runtime import packed_transducer

    ngrams = _read_ngrams(transcriber, options) if ngrams is None else ngrams
    # By the names "external" and "source". Their weights go into the search instead.
    networks: dict[str, Any] = {
        name: packed_transducer.speller(ngrams[name])
        if name in ngrams
        else _read_language_model(path, transcriber.vocabulary, in_jax)
        for name, (path, _) in options.weighted_paths.items()
    }
    return transcriber.replace(**networks)


def make_search(options: SearchOptions) -> Search:
    """Returns the search with the beam and the weights of some options, without pruning."""
    return Search(
        beam=options.beam,
        external_weight=options.language_weight,
        source_weight=options.source_weight,
        length_reward=options.length_reward,
        prune=math.inf,
    )


def _read_ngrams(
    transcriber: Transcriber, options: SearchOptions, bias: "Bias | None" = None
) -> dict[str, "Spelling"]:
    """Reads the language models that are n-grams of words, as models of its labels.

    They are named "external" and "source". The hotwords of `bias` are mixed into the former.
    """
    from ...graphs import spelling

    ngrams = {}
    for name, (path, _) in options.weighted_paths.items():
        if not spelling.is_arpa(path):
            continue
        if bias and name == "external":
            from ...decoding import hotwords

            mixed = hotwords.mix_ngrams(path, bias, transcriber.manifest["language"])
            ngrams[name] = spelling.Spelling(mixed, transcriber.vocabulary)
        else:
            ngrams[name] = spelling.read(path, transcriber.vocabulary)
    return ngrams


def _read_language_model(path: Path, vocabulary: "Vocabulary", in_jax: bool) -> Runnable:
    """Opens a neural language model of the transducer's labels."""
    from ...runtime import packed_transducer

    if not in_jax:
        return packed_transducer.read_language_model(path, vocabulary)
    from ...decoding import language_model
    from ..transducer import module_transducer

    trained = language_model.load(path)
    if trained.vocabulary != vocabulary:
        raise ValueError(
            f"{path}: a language model of other labels than the recognizer's; train it with "
            "`--labels-of` that recognizer."
        )
    return module_transducer.make_language_model(trained.model.apply, trained.params)


def _open_export(path: Path, options: SearchOptions) -> Transcriber:
    """Opens an exported transducer, in ONNX Runtime."""
    if options.language_model is not None:
        raise ValueError(
            "`--language-model` is for packed recognizers: language models are exported with their "
            "recognizer, see `gossamer export --help`."
        )
    return Transcriber(path)


def _build_engine(transcriber: Transcriber, search: Search, bias: "Bias | None" = None) -> Engine:
    """Makes an engine that transcribes with hotwords, and aligns known texts to audio.

    `bias` holds the hotwords for all audio, and each recording may add its own. One search has one
    set of hotwords, so the engine groups a batch by hotwords, and has an inner engine for each set.
    """
    label_texts = ("", *transcriber.vocabulary.pieces)  # the label 0 is the blank

    @functools.lru_cache(_KEPT_BIASES)
    def engine_for_bias(recording_bias: "Bias | None") -> Engine:
        if bias is None and recording_bias is None:
            return transducer.make_engine(transcriber, search)
        from ...decoding import biasing

        all_hotwords = biasing.join(bias, recording_bias)  # the model's and the recording's
        assert all_hotwords is not None
        beam = BiasOptions.BEAM if search.beam == 1 else search.beam  # greedy search prunes them
        biased = transcriber.replace(bias=TextBias(all_hotwords.advance, label_texts))
        return transducer.make_engine(biased, dataclasses.replace(search, beam=beam))

    def transcribe(pieces: Sequence[Piece], nbest: int) -> list[Result]:
        result_by_piece = {}
        distinct_biases = dict.fromkeys(piece.context.bias for piece in pieces)
        for piece_bias in distinct_biases:
            group = [piece for piece in pieces if piece.context.bias == piece_bias]
            results = engine_for_bias(piece_bias).transcribe(group, nbest)
            result_by_piece.update(zip(group, results, strict=True))
        return [result_by_piece[piece] for piece in pieces]

    def align(blocks: Iterable[np.ndarray], text: str, lexicon: str | None) -> Aligned:
        from .. import _aligning

        return _aligning.by_transducer(transcriber, blocks, text, lexicon)

    base_engine = engine_for_bias(None)  # for the sample rate, streaming and the other fields
    return dataclasses.replace(base_engine, transcribe=transcribe, align=align, takes_words=True)


FAMILY = Family(
    "a transducer",
    lambda _model: True,
    _open,
    options=name_options(SearchOptions),
    advice="leave it out, or name another model, as by `--model whisper-base`",
    runs_in_onnx=True,
)
