"""Runs any Linen or NNX transducer in JAX, under the searches of the host or of the device.

The module has four methods, as `networks.transducer.Transducer` has:

    encode(features, paddings)     -> encoded [batch, frames, E], paddings [batch, frames]
    initial_state(batch)           -> any pytree of arrays [batch, ...]
    predict_step(tokens, state)    -> predicted [batch, P], the next state
    join(encoded, predicted)       -> logits [batch, vocabulary]

Each becomes a `transcriber.networks.Runnable`, a function of NumPy arrays. Inputs are padded to a
few shapes, so that a handful of compiled programs serves all recordings and beams. For test
sets, `batched_engine` calls the encoder, and a program that holds the whole search.

The methods are mapped over recordings and hypotheses with `jax.vmap`, each as a batch of one. So no
transcript depends on the others of its batch, not even through the scale of a quantizer. Matmuls
have full precision, so that an accelerator finds the transcripts of a CPU.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from ....core.jax_tools.accelerators import precise
from ...audio import waveform_batches
from ...config.run import DataConfig, SpeechConfig
from ...decoding.best_labels import BestLabels, find_best_labels
from ...decoding.fusion import FusedModels
from ...features.definition import read_features
from ...runtime import description, trunk
from ...runtime.numpy_layers import ArrayNetwork
from ...runtime.transcriber import numpy_greedy
from ...runtime.transcriber.networks import BatchEncoder
from ...runtime.transcriber.numpy_front_end import Extractor
from ...runtime.transcriber.transcriber import Transcriber
from ...text import BLANK_ID, Vocabulary
from .recognizer import Recognizer

METHODS = "encode", "initial_state", "predict_step", "join"
Apply = Callable[..., Any]
"""``apply(params, *inputs, method=name)`` calls a method of the module, as Linen's `apply` does."""

# Lengths are padded to this times a power of two: at 20 ms, three shapes cover 12 s and five 51 s.
# Each is a multiple of any subsampling up to 32.
_MIN_FRAMES = 160
# One shape then serves greedy search, and beams up to that width.
_MIN_ROWS = numpy_greedy.LOOKAHEAD
_MAX_ROWS = 64  # of one call; a batch of recordings takes several, and compiles one more shape
_ENCODER_ROWS = 8  # recordings of one call, unless there are fewer than `_MIN_RECORDINGS`
_MIN_RECORDINGS = 4


class Stepper:
    """The compiled step of a predictor or a language model, whose state is one row of floats.

    The searches keep states in tables of float32, which holds integers up to 2**24 exactly.

    Args:
        apply: calls the module, which has `initial_state`.
        method: the name of its step, ``(tokens, state) -> (vectors, state)``.
        convert: is applied to the vectors.
    """

    def __init__(self, apply: Apply, method: str, convert: Callable[[Any], Any] = lambda x: x):
        self._apply, self._method, self._convert = apply, method, convert
        self._compiled = jax.jit(precise(_map_rows(self._step)))

    def start(self, params: Any) -> Any:
        """Returns the state of one sequence before its start symbol, without a batch axis."""
        return jax.tree.map(lambda x: x[0], self._apply(params, 1, method="initial_state"))

    def network(self, params: Any) -> ArrayNetwork:
        """Returns the network that `transcriber.networks.StepNetwork` steps."""
        size = sum(math.prod(x.shape) for x in jax.tree.leaves(jax.eval_shape(self.start, params)))

        def run(tokens: np.ndarray, state: np.ndarray) -> Sequence[np.ndarray]:
            return _call_on_rows(self._compiled, params, tokens.astype(np.int32), state)

        start = np.array([BLANK_ID], np.int32), np.zeros((1, size), np.float32)
        vectors, _ = self._compiled.eval_shape(params, *start)
        inputs = {"tokens": ["rows"], "state": ["rows", size]}
        return ArrayNetwork(inputs, {"vectors": ["rows", vectors.shape[1]]}, run)

    def _step(self, params: Any, tokens: jax.Array, rows: jax.Array) -> tuple[jax.Array, jax.Array]:
        start = self.start(params)
        first_row = _as_row(start)
        # The searches begin with zeros, and feed the blank only as the start symbol.
        rows = jnp.where(tokens[:, None] == BLANK_ID, first_row[None], rows)
        state = jax.vmap(functools.partial(_from_row, like=start))(rows)
        vectors, state = self._apply(params, tokens, state, method=self._method)
        next_rows = jax.vmap(_as_row, axis_size=len(tokens))(state)
        return self._convert(vectors.astype(jnp.float32)), next_rows


@dataclasses.dataclass(frozen=True)
class RowwiseModel:
    """A Linen language model for `FusedModels`, which steps each hypothesis as a batch of one."""

    module: Any
    params: Any = None

    def bind(self, params: Any) -> "RowwiseModel":
        """Returns a `fusion.LabelModel` with these parameters."""
        return RowwiseModel(self.module, params)

    def step(self, tokens: jax.Array, state: Any) -> tuple[jax.Array, Any]:
        """See `LabelModel.step`."""
        step = functools.partial(self.module.apply, method="step")
        return _map_rows(step)(self.params, tokens, state)

    def initial_state(self, batch: int) -> Any:
        """See `LabelModel.initial_state`."""
        return self.module.apply(self.params, batch, method="initial_state")


class Programs:
    """The compiled parts of one transducer, which serve any of its parameters.

    Args:
        apply: calls the module.

    Attributes:
        encode: ``(params, features, paddings) -> (encoded, paddings)``.
        search: ``(params, encoded, paddings, language_models, *, beam, nbest) -> BestLabels``.
    """

    def __init__(self, apply: Apply):
        self.encode = jax.jit(precise(_map_rows(functools.partial(_encode, apply))))
        self.search = jax.jit(
            precise(functools.partial(_search, apply)), static_argnames=("beam", "nbest")
        )
        self._join = jax.jit(precise(_map_rows(functools.partial(_join, apply))))
        self._predictor = Stepper(apply, "predict_step")

    def make_transcriber(
        self,
        params: Any,
        manifest: dict[str, Any],
        front_end: Extractor,
        num_features: int,
    ) -> Transcriber:
        """Builds the recognizer of some parameters.

        Args:
            params: what `apply` takes.
            manifest: see `runtime.description.describe`; the encoder's fields are replaced.
            front_end: computes the encoder's input.
            num_features: the size of a frame of that input.
        """

        def encode_all(features: list[np.ndarray]) -> list[np.ndarray]:
            num_rows = _ENCODER_ROWS if len(features) >= _MIN_RECORDINGS else 1
            # Each recording is padded as it would be alone.
            widths = np.array([pad_length(len(frames)) for frames in features])
            results = {}
            for width in np.unique(widths).tolist():
                alike = np.flatnonzero(widths == width).tolist()
                for first in range(0, len(alike), num_rows):
                    chosen = alike[first : first + num_rows]
                    rows = [features[index] for index in np.resize(chosen, num_rows)]
                    padded = waveform_batches.pad_rows(rows, (num_rows, width))
                    encoded, paddings = jax.device_get(self.encode(params, *padded))
                    for row, index in enumerate(chosen):
                        results[index] = encoded[row, paddings[row] == 0]
            return [results[index] for index in range(len(features))]

        def join(encoded: np.ndarray, predicted: np.ndarray) -> Sequence[np.ndarray]:
            return _call_on_rows(self._join, params, encoded, predicted)

        short, long = (
            self.encode.eval_shape(params, *describe_inputs(num_features, n * _MIN_FRAMES))[0]
            for n in (1, 2)
        )
        # In a difference of lengths, the frames that convolutions lose at the edges cancel.
        reduction = round(_MIN_FRAMES / (long.shape[1] - short.shape[1]))
        feature_seconds = manifest["frame_seconds"] / manifest["reduction"]
        of_encoder = {
            "frame_seconds": feature_seconds * reduction,
            "reduction": reduction,
            "joiner_size": short.shape[-1],
            "bidirectional": True,  # `encode` takes whole utterances
            "lookahead": 0,
        }
        networks = {
            "encoder": BatchEncoder(
                {"frames": ["time", num_features]},
                {"encoded": []},
                lambda frames: encode_all([frames]),
                encode_all,
            ),
            "predictor": self._predictor.network(params),
            "joiner": ArrayNetwork({"encoded": [], "predicted": []}, {"log_probs": []}, join),
        }
        return Transcriber.of(manifest | of_encoder, front_end, networks)


@dataclasses.dataclass(frozen=True)
class LoadedModule:
    """A transducer in JAX, with its weights."""

    programs: Programs
    params: Any  # on JAX's default device
    data: DataConfig  # the options of its features
    transcriber: Transcriber  # calls `programs` from the searches of the host


def of_module(apply: Apply, params: Any, data: DataConfig, vocabulary: Vocabulary) -> LoadedModule:
    """Builds the recognizer of a module that reads the features that `data` states."""
    programs, params = Programs(apply), jax.device_put(params)
    manifest = description.describe(SpeechConfig(data=data), vocabulary)
    front_end, num_features = description.front_end(data), read_features(data).size
    transcriber = programs.make_transcriber(params, manifest, front_end, num_features)
    return LoadedModule(programs, params, data, transcriber)


def of_recognizer(model: Recognizer, *, cached: bool = False) -> LoadedModule:
    """Runs one of our own transducers in JAX; other parameters of its module compile nothing anew.

    With `cached`, a frozen encoder's frames are kept on disk, for recordings that are read again.
    """
    module: Any = model.model
    config, programs = model.config, _find_programs(module)
    params = jax.device_put(model.params)
    manifest = description.describe(config, model.vocabulary)
    if config.model.trunk is None:
        front_end = description.front_end(config.data)
        num_features = read_features(config.data).size
    else:
        encoder = trunk.find(config.model.trunk)
        front_end, num_features = trunk.CachedTrunk(encoder) if cached else encoder, encoder.size
    transcriber = programs.make_transcriber(params, manifest, front_end, num_features)
    return LoadedModule(programs, params, config.data, transcriber)


@functools.lru_cache(maxsize=2)
def _find_programs(module: Any) -> Programs:
    return Programs(module.apply)


def make_language_model(apply: Apply, params: Any) -> ArrayNetwork:
    """Returns a module with `initial_state` and `step` as a language model of the host's search."""
    return Stepper(apply, "step", jax.nn.log_softmax).network(jax.device_put(params))


def pad_length(num_frames: int) -> int:
    """Returns the length to which the features of a recording are padded for `encode`."""
    return _MIN_FRAMES << ((num_frames - 1) // _MIN_FRAMES).bit_length()


def describe_inputs(
    num_features: int, num_frames: int = _MIN_FRAMES
) -> tuple[jax.ShapeDtypeStruct, jax.ShapeDtypeStruct]:
    """Returns the shapes of the features and the paddings that `encode` gets."""
    return (
        jax.ShapeDtypeStruct((1, num_frames, num_features), jnp.float32),
        jax.ShapeDtypeStruct((1, num_frames), jnp.float32),
    )


def _encode(apply: Apply, params: Any, features: jax.Array, paddings: jax.Array) -> Any:
    encoded, paddings = apply(params, features, paddings, method="encode")
    return encoded.astype(jnp.float32), paddings


def _join(apply: Apply, params: Any, encoded: jax.Array, predicted: jax.Array) -> tuple[jax.Array]:
    logits = apply(params, encoded, predicted, method="join")
    return (jax.nn.log_softmax(logits.astype(jnp.float32)),)


def _predict(apply: Apply, params: Any, tokens: jax.Array, state: Any) -> tuple[jax.Array, Any]:
    predicted, next_state = apply(params, tokens, state, method="predict_step")
    # The state of a loop must keep its dtypes.
    next_state = jax.tree.map(lambda new, old: new.astype(old.dtype), next_state, state)
    return predicted.astype(jnp.float32), next_state


def _search(
    apply: Apply,
    params: Any,
    encoded: jax.Array,
    paddings: jax.Array,
    language_models: FusedModels,
    *,
    beam: int,
    nbest: int,
) -> BestLabels:
    """Searches a batch of encoder vectors; see `find_best_labels`."""
    predict, join = (_map_rows(functools.partial(x, apply)) for x in (_predict, _join))
    start = apply(params, 1, method="initial_state")
    return find_best_labels(
        encoded,
        paddings,
        language_models,
        predictor_step=functools.partial(predict, params),
        joiner=lambda encoded, predicted: join(params, encoded, predicted)[0],
        initial_state=jax.tree.map(lambda x: jnp.repeat(x, len(encoded), axis=0), start),
        beam=beam,
        nbest=nbest,
    )


def _map_rows(function: Callable[..., Any]) -> Callable[..., Any]:
    """Makes a function of parameters and batches treat each row as a batch of its own."""

    def mapped(params: Any, *inputs: Any) -> Any:
        batches_of_one = jax.tree.map(lambda x: x[:, None], inputs)
        outputs = jax.vmap(functools.partial(function, params))(*batches_of_one)
        return jax.tree.map(lambda x: x[:, 0], outputs)

    return mapped


def _call_on_rows(
    program: Callable[..., Any], params: Any, *inputs: np.ndarray
) -> list[np.ndarray]:
    """Calls a program whose inputs and outputs have a row per hypothesis, in one of two shapes."""
    num_rows = len(inputs[0])
    calls = []
    for first in range(0, num_rows, _MAX_ROWS):
        size = _MIN_ROWS if num_rows - first <= _MIN_ROWS else _MAX_ROWS
        rows = np.minimum(np.arange(first, first + size), num_rows - 1)
        calls.append(program(params, *(x[rows] for x in inputs)))
    return [np.concatenate(parts)[:num_rows] for parts in zip(*calls, strict=True)]


def _as_row(state: Any) -> jax.Array:
    return ravel_pytree(jax.tree.map(lambda x: x.astype(jnp.float32), state))[0]


def _from_row(row: jax.Array, like: Any) -> Any:
    _, unravel = ravel_pytree(jax.tree.map(lambda x: x.astype(jnp.float32), like))
    return jax.tree.map(lambda x, model: x.astype(model.dtype), unravel(row), like)
