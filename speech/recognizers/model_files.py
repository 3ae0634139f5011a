"""From a script's model to a file that the commands open, and from such a file back to training.

The files are those of `gossamer train`; see `transducer.recognizer`, `decoding.language_model` and
`deployment.hybrid_export`. A user's own transducer has that of `transducer.module_file`.

A hybrid's `AcousticModel` is here a deep bidirectional LSTM (DBLSTM). *Our* models are this
package's own classes, as opposed to a user's module.
"""

import dataclasses
import os
from typing import Any

import jax
import numpy as np

from ...core import quantization
from ...core.quantization.files import packing
from ...core.quantization.files.policy_description import name_policy
from ...core.quantization.files.policy_names import CUSTOM
from ...core.quantization.in_layers.sites import split_clips
from ...core.quantization.modules import marks
from ...core.quantization.policy import Policy
from ..config import (
    hybrid_folder,
    packed_language_model,
    packed_module,
    packed_recognizer,
    private_paths,
)
from ..config.run import DataConfig, SpeechConfig
from ..corpora import learned
from ..corpora.corpus import Corpus
from ..decoding import hybrid, language_model
from ..decoding.word_decoder import WordDecoder
from ..features.definition import Features, read_features, store_features
from ..networks.acoustic_model import AcousticModel
from ..networks.language_model import LanguageModel
from ..networks.transducer import Transducer
from ..runtime import packed_hybrid, shape_checks, trunk
from ..text import Vocabulary
from ..training import held_out
from .deployment import hybrid_export
from .transducer import module_file, recognizer, recognizer_folder

_Model = Transducer | AcousticModel | LanguageModel


@dataclasses.dataclass(frozen=True)
class TrainableModel:
    """A stored speech model as a Flax module with float variables, and what its inputs are."""

    model: Any  # the module; for a quantized file, as `gossamer.quantize` returns it
    variables: Any
    vocabulary: Vocabulary | None  # for `open_data`; a hybrid has none
    sample_rate: int | None  # Hz; a language model has none
    normalization: str | None  # of the features; a language model has none
    features: Features | None  # for `open_data`; none for a language model or a frozen encoder


def save(
    path: str | os.PathLike[str],
    model: Any,
    variables: Any,
    corpus: Corpus,
    *,
    decoder: WordDecoder | None = None,
    start_from: str | os.PathLike[str] | None = None,
) -> None:
    """Writes a trained model, for `load`, `gossamer transcribe` and `evaluate`.

    The recognizer will compute the `Features` that the corpus was opened with. Quantized weights
    are packed, and our float models are stored in half precision.
    The file appears only when it is complete, and holds no path, no speaker and no code.

    A transducer of your own is any Linen or NNX module, in float or from `gossamer.quantize`, with
    these methods, which run without dropout. Open its file with ``load(path, module=...)``.

    - ``encode(features, paddings)`` returns ``[batch, frames, size]`` and their paddings.
    - ``initial_state(batch)`` returns the predictor's state, a pytree of arrays ``[batch, ...]``.
    - ``predict_step(tokens, state)`` returns ``[batch, size]`` and the next state. The first
      token is the blank, 0.
    - ``join(encoded, predicted)`` returns the logits ``[batch, vocabulary]`` of two such vectors.

    Args:
        path: the file, in a folder that exists. An `AcousticModel` is saved as a folder.
        model: a `Transducer` or your own; an `AcousticModel`; or a `LanguageModel` for the options
            `language_model` and `source_model` of `load`. Ours may be quantized by a named policy
            or an edited one, as in ``gossamer.quantize(model, "int4_bac", weight_bits=3)``.
        variables: the model's variables, of one replica; see `gossamer.average`. None for an NNX
            module, which holds them itself.
        corpus: the training data, from `open_data`. The file holds its features, vocabulary and
            language, and hashes by which `gossamer evaluate` leaves out its training data.
        decoder: the states, lexicon and language model of an `AcousticModel`, which needs them.
        start_from: the file or run folder that the initial weights came from, whose training data
            is then left out of evaluations too. The module of `load_trainable` knows this itself.

    Raises:
        ValueError: if the variables or the corpus do not fit the model, or if the model reads
            features and the corpus states none.

    Example:
        >>> from gossamer import speech
        >>> trained = speech.load_trainable("prompts")
        >>> corpus = speech.open_data("prompts", features=trained.features)
        >>> speech.save("mine.safetensors", trained.model, trained.variables, corpus)
        >>> speech.load("mine.safetensors").transcribe(corpus.dev[5].waveform, 8000).text
        'you are now unmuted'
    """
    if not isinstance(model, AcousticModel) and decoder is not None:
        raise ValueError("only an AcousticModel is saved with a `decoder`; leave it out.")
    features = _find_features(model, corpus)
    data_config = _describe_data(corpus, features, model, start_from)
    if not (recognizer.is_ours(model) or isinstance(model, AcousticModel | LanguageModel)):
        # A user's own module.
        module_file.save(
            path, model, variables, private_paths.hide_data(data_config), corpus.vocabulary
        )
        return
    # `quantize` sets this attribute when it applies a policy by tracing; these files cannot
    # describe such a policy.
    if getattr(model, marks.MARK, None) is not None:
        raise ValueError(
            f"a {type(model).__name__} must be float, or quantized by a named policy such as "
            '"int4_bac"; save one with any other policy by `gossamer.pack_model`.'
        )
    vocabulary = corpus.vocabulary
    _check_outputs(model, vocabulary, decoder)
    policy = model.policy
    _check_shapes(model, variables, features)
    if policy is None:
        _check_fits_half_precision(variables)
    else:
        variables = quantization.pack_model(model, variables).params
    if isinstance(model, LanguageModel):
        trained = language_model.TrainedLanguageModel(model.config, vocabulary, variables, policy)
        language_model.save(path, trained)
        return
    if isinstance(model, AcousticModel):
        assert decoder is not None  # by `_check_outputs`
        # Which HMM states share an output of the network, and the log prior of each output.
        states = decoder.alignment.tying, decoder.alignment.log_priors
        data_config = private_paths.hide_data(data_config)
        trained = hybrid.Hybrid(model.config, data_config, *states, variables, policy)
        hybrid_export.save(path, trained, decoder)
        return
    # The configuration can hold only a named policy; the file's header describes an edited one.
    policy_name: Any = name_policy(model)
    config = SpeechConfig(
        data=data_config,
        model=model.config,
        quantize=None if policy_name == CUSTOM else policy_name,
    )
    public_config = private_paths.hide_transducer(config)  # without local paths
    recognizer.save(path, recognizer.Recognizer(public_config, vocabulary, variables, policy))


def _find_features(model: Any, corpus: Corpus) -> Features:
    """Returns the features for a model's file; raises if it needs some and nobody stated them."""
    has_frozen_encoder = recognizer.is_ours(model) and model.config.trunk is not None
    if has_frozen_encoder or isinstance(model, LanguageModel):
        return Features(sample_rate=corpus.sample_rate)  # of which at most the rate is used
    features = corpus.features
    if features is None:
        raise ValueError(
            "`corpus` does not state the features that `model` was trained on. Open it with "
            "`speech.open_data(..., features=speech.Features(...))`; the defaults of `Features` "
            "are those of `speech.features.extract`."
        )
    if isinstance(model, AcousticModel) and features.frame_seconds != packed_hybrid.FRAME_SECONDS:
        raise ValueError(
            "an AcousticModel needs a frame of `features` every 20 ms, as its states have, got "
            f"{1000 * features.frame_seconds:g} ms; train it with `Features(..., skip=2)`."
        )
    return features


def _check_outputs(model: _Model, vocabulary: Vocabulary, decoder: WordDecoder | None) -> None:
    """Raises unless the vocabulary or the decoder's states match the model's output layer."""
    if isinstance(model, AcousticModel):
        # `num_pdfs` counts the tied HMM states, one for each output of the network.
        if decoder is None or decoder.alignment.num_pdfs != model.num_pdfs:
            raise ValueError(
                f"`decoder` must have the {model.num_pdfs} states of `model`; pass the "
                "`WordDecoder` of the alignment that the model was trained on."
            )
    elif model.vocabulary_size != len(vocabulary):
        raise ValueError(
            f"`corpus` has {len(vocabulary)} labels, but `model` has {model.vocabulary_size}; pass "
            "the corpus that the model was trained on."
        )


def _describe_data(
    corpus: Corpus,
    features: Features,
    model: Any,
    start_from: str | os.PathLike[str] | None,
) -> DataConfig:
    """Returns the data configuration to store, with the record of all data the model has seen."""
    # For a corpus that did not come from `open_data`, and so has no configuration.
    fallback = DataConfig(corpus=private_paths.HIDDEN, sample_rate=corpus.sample_rate)
    data = corpus.data_config or fallback
    # A record holds hashes of training recordings and speakers; see `corpora.learned`.
    of_origin = "" if start_from is None else held_out.read_record(os.fspath(start_from))
    of_model = model.learned if isinstance(model, Transducer | AcousticModel) else ""
    record = learned.join(of_origin, of_model, data.learned)
    return dataclasses.replace(store_features(data, features), learned=record)


def load_trainable(
    model: str | os.PathLike[str], *, policy: Policy | None = None
) -> TrainableModel:
    """Loads a transducer, a DBLSTM or a language model, to train it further in your own loop.

    A quantized file gives a quantized module with the file's outputs. Its float weights start at
    the stored values, and keep their stored scales in training. To derive the scales and all other
    clipping thresholds anew, call the module's ``from_float(variables, *inputs)``.

    Args:
        model: a bundled recognizer ("prompts", "english-transducer", "hybrid"), a run folder of
            `gossamer train transducer`, `hybrid` or `language-model`, or the output of `save`.
        policy: the policy that the model was saved with. Only a quantizer of your own needs it, for
            activations or to derive its scales anew, since a file holds no code.

    Returns:
        The `model` and its `variables`, with the `features`, `vocabulary` and `sample_rate` of its
        training, for `open_data`. A transducer with a ``config.trunk`` has no `features`: pass that
        name to `batches` as `frozen_encoder`.

    Raises:
        ValueError: if there is no such model, or `policy` is not its policy.

    Example:
        >>> trained = gossamer.speech.load_trainable("prompts")
        >>> options = {"features": trained.features, "vocabulary": trained.vocabulary}
        >>> corpus = gossamer.speech.open_data("prompts", **options)
        >>> state = optax.adamw(1e-4).init(trained.variables)
    """
    stored, vocabulary, data = _read(os.fspath(model), policy)
    module, variables = stored.model, stored.params
    if policy is not None and policy != module.policy:
        raise ValueError(f"{model} was saved with another policy than `policy`; leave it out.")
    if module.policy is not None:
        # Dequantize the weights for training. Without inputs, `from_float` keeps the stored
        # clipping thresholds, which `split_clips` moves into their own collection.
        variables = jax.jit(module.from_float)(split_clips(variables))
    if data is None:  # a language model
        return TrainableModel(module, variables, vocabulary, None, None, None)
    # The module carries the record to `save`, since training and `quantize` keep its fields.
    module = module.clone(learned=data.learned)
    has_frozen_encoder = isinstance(module, Transducer) and module.config.trunk is not None
    features = None if has_frozen_encoder else read_features(data)
    return TrainableModel(
        module, variables, vocabulary, data.sample_rate, data.normalization, features
    )


def _read(model: str, policy: Policy | None) -> tuple[Any, Vocabulary | None, DataConfig | None]:
    """Finds out whether `model` is a hybrid, a language model or a transducer, and reads it.

    Returns:
        An object with the Flax `model` and its `params`; the vocabulary, which a hybrid lacks; and
        the configuration of the training audio, which a language model lacks.
    """
    # Only the file of a user's own module has such a description.
    if (description := packed_module.read_description(model)) is not None:
        name = f"{description.class_name:.80}"
        raise ValueError(
            f"{model} holds the weights of a {name}, but no code. Open it beside that class, with "
            f"`gossamer.load_pretrained(path, {name}(...))`."
        )
    if (folder := hybrid_folder.find(model)) is not None:
        stored = hybrid.read_run(folder, policy)
        if stored.config.encoder != "lstm":
            raise ValueError(
                f"{model} has Whisper's encoder, and is no DBLSTM; train it further with "
                f"`gossamer train hybrid --model {model}`."
            )
        return stored, None, stored.data
    if packing.read_format(packed_language_model.find(model)) in packed_language_model.FORMATS:
        stored = language_model.load(model, policy)
        return stored, stored.vocabulary, None
    # What remains is a transducer: its file, or else a run folder or a bundled name.
    is_file = packing.read_format(model) in packed_recognizer.FORMATS
    stored = recognizer.load(model, policy) if is_file else recognizer_folder.find_recognizer(model)
    return stored, stored.vocabulary, stored.config.data


def _check_shapes(model: _Model, variables: Any, features: Features) -> None:
    """Raises if a parameter is missing or has another shape than a recognizer expects."""
    if isinstance(model, LanguageModel):
        expected = shape_checks.of_language_model(model.config, model.vocabulary_size)
    elif isinstance(model, AcousticModel):
        expected = shape_checks.of_acoustic_model(model.config, model.num_pdfs, features.size)
    else:
        name = model.config.trunk  # of a frozen encoder that computes the features, if any
        size = (features if name is None else trunk.find(name)).size
        expected = shape_checks.of_transducer(model.config, model.vocabulary_size, size)
    arrays_by_path = packing.leaves_by_name(variables)
    for name, shape in expected:
        actual = getattr(arrays_by_path.get(f"params/{name}"), "shape", None)
        if actual != shape:
            raise ValueError(
                f"`variables` must hold params/{name} with the shape {shape}, got {actual}. Pass "
                "all variables of one replica (see `gossamer.average`), and the corpus with the "
                "`features` of the training."
            )


def _check_fits_half_precision(variables: Any) -> None:
    """Raises if a weight is not finite in float16, so a diverged run replaces no good file."""
    for name, array in packing.leaves_by_name(variables).items():
        if not (np.abs(array) <= np.finfo(np.float16).max).all():  # also true of NaN
            raise ValueError(
                f"{name} is not finite in half precision, so training has probably diverged. Train "
                "again with a lower learning rate."
            )
