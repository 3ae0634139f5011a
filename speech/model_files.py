"""From a script's model to a file that the commands open, and from such a file back to training.

The files are those of `gossamer train`; see `decoding.recognizer`, `decoding.language_model` and
`deployment.hybrid_export`.
"""

import dataclasses
import os
from typing import Any

import jax
import numpy as np

from ..core import quantization
from ..core.quantization.files import packing
from ..core.quantization.modules import marks
from .config import hybrid_folder, private_paths
from .config.run import DataConfig, SpeechConfig
from .corpora.corpus import Corpus
from .decoding import hybrid, language_model, recognizer, recognizer_folder
from .decoding.word_decoder import WordDecoder
from .deployment import hybrid_export
from .features.mel import Normalization
from .networks.acoustic_model import AcousticModel
from .networks.language_model import LanguageModel
from .networks.policies import policy_name
from .networks.transducer import Transducer
from .runtime import shape_checks, trunk
from .text import Vocabulary

_Model = Transducer | AcousticModel | LanguageModel


@dataclasses.dataclass(frozen=True)
class TrainableModel:
    """A stored recognizer as a Flax module with float variables, and the inputs that it expects."""

    model: Any  # the module; for a quantized file, as `gossamer.quantize` returns it
    variables: Any
    vocabulary: Vocabulary | None  # for `open_data`; a hybrid has none
    sample_rate: int  # Hz, for `open_data` and the features
    normalization: str  # for the features and `save`


def save(
    path: str | os.PathLike[str],
    model: Any,
    variables: Any,
    corpus: Corpus,
    *,
    normalization: Normalization = "recording",
    decoder: WordDecoder | None = None,
) -> None:
    """Writes a trained model, for `load`, `gossamer transcribe` and `evaluate`.

    The recognizer will compute its inputs as `features.extract` does by default, at the corpus's
    sample rate. Quantized weights are packed, and a float model is stored in half precision. The
    file appears only when it is complete, and holds no path.

    Args:
        path: the file, in a folder that exists. An `AcousticModel` is saved as a folder.
        model: a `Transducer`, an `AcousticModel`, or a `LanguageModel` for the options
            `language_model` and `source_model` of `load`. It is float, or quantized by a named
            policy, as in ``gossamer.quantize(model, "int4_bac")``.
        variables: the model's variables, of one replica; see `gossamer.average`.
        corpus: the training data, from `open_data`. The file holds its vocabulary, sample rate and
            language, and the rule by which it was split.
        normalization: how the features were normalized in training.
        decoder: the states, lexicon and language model of an `AcousticModel`, which needs them.

    Raises:
        ValueError: if the variables or the corpus do not fit the model.

    Example:
        >>> from gossamer import speech
        >>> trained, corpus = speech.load_trainable("prompts"), speech.open_data("prompts")
        >>> speech.save("mine.safetensors", trained.model, trained.variables, corpus)
        >>> speech.load("mine.safetensors").transcribe(corpus.dev[5].waveform, 8000).text
        'you are now unmuted'
    """
    if not isinstance(model, _Model):
        raise TypeError(
            "`model` must be a Transducer, an AcousticModel or a LanguageModel, got "
            f"{type(model).__name__}; save other models with `gossamer.pack_model`."
        )
    if getattr(model, marks.MARK, None) is not None:
        raise ValueError(
            '`model` must be float, or quantized by a named policy such as "int4_bac"; save a '
            "model with any other policy by `gossamer.pack_model`."
        )
    if normalization not in ("recording", "running"):
        raise ValueError(f"`normalization` must be recording or running, got {normalization!r}.")
    vocabulary = corpus.vocabulary
    _check_outputs(model, vocabulary, decoder)
    policy = policy_name(model.policy)
    _check_shapes(model, variables)
    if policy is None:
        _check_fits_half_precision(variables)
    else:
        variables = quantization.pack_model(model, variables).params
    if isinstance(model, LanguageModel):
        trained = language_model.TrainedLanguageModel(model.config, vocabulary, variables, policy)
        language_model.save(path, trained)
        return
    data = dataclasses.replace(_describe_data(corpus), normalization=normalization)
    if isinstance(model, AcousticModel):
        assert decoder is not None  # by `_check_outputs`
        states = decoder.alignment.tying, decoder.alignment.log_priors
        data = private_paths.hide_data(data)
        trained = hybrid.Hybrid(model.config, data, *states, variables, policy)
        hybrid_export.save(path, trained, decoder)
        return
    config = SpeechConfig(data=data, model=model.config, quantize=policy)
    shared = private_paths.hide_transducer(config)
    recognizer.save(path, recognizer.Recognizer(shared, vocabulary, variables))


def _check_outputs(model: _Model, vocabulary: Vocabulary, decoder: WordDecoder | None) -> None:
    """Refuses labels or states that are not those of the model's output layer."""
    if isinstance(model, AcousticModel):
        if decoder is None or decoder.alignment.num_pdfs != model.num_pdfs:
            raise ValueError(
                f"`decoder` must have the {model.num_pdfs} states of `model`; pass the "
                "`WordDecoder` of the alignment that the model was trained on."
            )
    elif decoder is not None:
        raise ValueError("only an AcousticModel is saved with a `decoder`; leave it out.")
    elif model.vocabulary_size != len(vocabulary):
        raise ValueError(
            f"`corpus` has {len(vocabulary)} labels, but `model` has {model.vocabulary_size}; pass "
            "the corpus that the model was trained on."
        )


def _describe_data(corpus: Corpus) -> DataConfig:
    """Returns the data options that the file of a model holds."""
    unknown = DataConfig(corpus=private_paths.HIDDEN, sample_rate=corpus.sample_rate)
    return corpus.data_config or unknown


def load_trainable(model: str | os.PathLike[str]) -> TrainableModel:
    """Loads a transducer or a DBLSTM to train it further in your own loop.

    A quantized file gives a quantized module, whose float weights start at the stored values. SAWB
    derives its clipping thresholds from these again, so the outputs change by a few percent.

    Args:
        model: a bundled recognizer ("prompts", "english-transducer", "hybrid"), a run folder of
            `gossamer train transducer` or `gossamer train hybrid`, or the output of `save`.

    Returns:
        The `model` and its `variables`, with the `vocabulary`, `sample_rate` and `normalization`
        of its training. Pass a transducer's ``config.trunk`` to `batches` as `frozen_encoder`.

    Raises:
        ValueError: if there is no such recognizer.

    Example:
        >>> trained = gossamer.speech.load_trainable("prompts")
        >>> corpus = gossamer.speech.open_data("prompts", vocabulary=trained.vocabulary)
        >>> state = optax.adamw(1e-4).init(trained.variables)
    """
    if (folder := hybrid_folder.find(os.fspath(model))) is None:
        stored = recognizer_folder.find_recognizer(os.fspath(model))
        vocabulary, data, policy = stored.vocabulary, stored.config.data, stored.config.quantize
    else:
        stored = hybrid.read_run(folder)
        vocabulary, data, policy = None, stored.data, stored.quantize
        if stored.config.encoder != "lstm":
            raise ValueError(
                f"{model} has Whisper's encoder, and is no DBLSTM; train it further with "
                f"`gossamer train hybrid --model {model}`."
            )
    module, variables = stored.model.copy(policy=None), stored.params
    if policy is not None:
        module = quantization.quantize(module, policy)
        variables = jax.jit(module.from_float)(variables)
    return TrainableModel(module, variables, vocabulary, data.sample_rate, data.normalization)


def _check_shapes(model: _Model, variables: Any) -> None:
    """Refuses variables whose file no recognizer could open."""
    if isinstance(model, LanguageModel):
        expected = shape_checks.of_language_model(model.config, model.vocabulary_size)
    elif isinstance(model, AcousticModel):
        expected = shape_checks.of_acoustic_model(model.config, model.num_pdfs)
    else:
        name = model.config.trunk
        trunk_size = None if name is None else trunk.find(name).size
        expected = shape_checks.of_transducer(model.config, model.vocabulary_size, trunk_size)
    found = packing.leaves_by_name(variables)
    for name, shape in expected:
        actual = getattr(found.get(f"params/{name}"), "shape", None)
        if actual != shape:
            raise ValueError(
                f"`variables` must hold params/{name} with the shape {shape}, got {actual}. Pass "
                "all variables of one replica (see `gossamer.average`), for a model that reads "
                "the default features of `features.extract`."
            )


def _check_fits_half_precision(variables: Any) -> None:
    """Keeps the result of a diverged run from replacing a sound file."""
    for name, array in packing.leaves_by_name(variables).items():
        if not (np.abs(array) <= np.finfo(np.float16).max).all():
            raise ValueError(
                f"{name} is not finite in half precision, so training has probably diverged. Train "
                "again with a lower learning rate."
            )
