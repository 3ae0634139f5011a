"""Runs any Linen or NNX transducer in JAX, under the searches of `transcriber`.

The module has four methods, as `networks.transducer.Transducer` has:

    encode(features, paddings)     -> encoded [batch, frames, E], paddings [batch, frames]
    initial_state(batch)           -> any pytree of arrays [batch, ...]
    predict_step(tokens, state)    -> predicted [batch, P], the next state
    join(encoded, predicted)       -> logits [batch, vocabulary]

Each becomes a `transcriber.networks.Runnable`, a function of NumPy arrays. Inputs are padded to a
few shapes, so that a handful of compiled programs serves all recordings and beams.

The methods are mapped over recordings and hypotheses with `jax.vmap`, each as a batch of one. So no
transcript depends on the others of its batch, not even through the scale of a quantizer.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from ...audio import waveform_batches
from ...config.run import DataConfig, SpeechConfig
from ...features.filter_bank import HOP_SECONDS, STACK
from ...features.front_end import KALDI
from ...runtime import description, trunk
from ...runtime.numpy_layers import ArrayNetwork
from ...runtime.transcriber import numpy_greedy
from ...runtime.transcriber.networks import BatchEncoder
from ...runtime.transcriber.numpy_front_end import Features
from ...runtime.transcriber.transcriber import Transcriber
from ...text import BLANK_ID, Vocabulary
from .recognizer import Recognizer

METHODS = "encode", "initial_state", "predict_step", "join"
Apply = Callable[..., Any]
"""``apply(params, *inputs, method=name)`` calls a method of the module, as Linen's `apply` does."""

# Lengths are padded to this times a power of two: three shapes cover a piece of 12 s, and each is a
# multiple of any subsampling up to 32.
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
        self._compiled = jax.jit(_map_rows(self._step))

    def start(self, params: Any) -> Any:
        """Returns the state of one sequence before its start symbol, without a batch axis."""
        return jax.tree.map(lambda x: x[0], self._apply(params, 1, method="initial_state"))

    def network(self, params: Any) -> ArrayNetwork:
        """Returns the network that `transcriber.networks.StepNetwork` steps."""
        size = sum(math.prod(x.shape) for x in jax.tree.leaves(jax.eval_shape(self.start, params)))

        def run(tokens: np.ndarray, state: np.ndarray) -> Sequence[np.ndarray]:
            return _call_on_rows(self._compiled, params, tokens.astype(np.int32), state)

        vectors, _ = run(np.array([BLANK_ID]), np.zeros((1, size), np.float32))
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


class Programs:
    """The compiled parts of one transducer, which serve any of its parameters.

    Args:
        apply: calls the module.
    """

    def __init__(self, apply: Apply):
        self._encode = jax.jit(_map_rows(functools.partial(_encode, apply)))
        self._join = jax.jit(_map_rows(functools.partial(_join, apply)))
        self._predictor = Stepper(apply, "predict_step")

    def make_transcriber(
        self,
        params: Any,
        manifest: dict[str, Any],
        front_end: Features,
        num_features: int = KALDI.size,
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
            widths = np.array([_round_up(len(frames), _MIN_FRAMES) for frames in features])
            results = {}
            for width in np.unique(widths).tolist():
                alike = np.flatnonzero(widths == width).tolist()
                for first in range(0, len(alike), num_rows):
                    chosen = alike[first : first + num_rows]
                    rows = [features[index] for index in np.resize(chosen, num_rows)]
                    padded = waveform_batches.pad_rows(rows, (num_rows, width))
                    encoded, paddings = jax.device_get(self._encode(params, *padded))
                    for row, index in enumerate(chosen):
                        results[index] = encoded[row, paddings[row] == 0]
            return [results[index] for index in range(len(features))]

        def join(encoded: np.ndarray, predicted: np.ndarray) -> Sequence[np.ndarray]:
            return _call_on_rows(self._join, params, encoded, predicted)

        short, long = (
            self._encode.eval_shape(params, *describe_inputs(n * _MIN_FRAMES, num_features))[0]
            for n in (1, 2)
        )
        # In a difference of lengths, the frames that convolutions lose at the edges cancel.
        reduction = round(_MIN_FRAMES / (long.shape[1] - short.shape[1]))
        of_encoder = {
            "frame_seconds": HOP_SECONDS * STACK * reduction,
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


def make_transcriber(
    apply: Apply, params: Any, data: DataConfig, vocabulary: Vocabulary
) -> Transcriber:
    """Builds the recognizer of a module that reads the default features of `features.extract`."""
    manifest = description.describe(SpeechConfig(data=data), vocabulary)
    return Programs(apply).make_transcriber(params, manifest, description.front_end(data))


def of_recognizer(model: Recognizer, *, cached: bool = False) -> Transcriber:
    """Runs one of our own transducers in JAX; other parameters of its module compile nothing anew.

    With `cached`, a frozen encoder's frames are kept on disk, for recordings that are read again.
    """
    module: Any = model.model
    config, programs = model.config, _find_programs(module)
    manifest = description.describe(config, model.vocabulary)
    if config.model.trunk is None:
        return programs.make_transcriber(model.params, manifest, description.front_end(config.data))
    encoder = trunk.find(config.model.trunk)
    front_end = trunk.CachedTrunk(encoder) if cached else encoder
    return programs.make_transcriber(model.params, manifest, front_end, encoder.size)


@functools.lru_cache(maxsize=2)
def _find_programs(module: Any) -> Programs:
    return Programs(module.apply)


def make_language_model(apply: Apply, params: Any) -> ArrayNetwork:
    """Returns a module with `initial_state` and `step` as a language model of the host's search."""
    return Stepper(apply, "step", jax.nn.log_softmax).network(params)


def describe_inputs(
    num_frames: int = _MIN_FRAMES, num_features: int = KALDI.size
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


def _map_rows(function: Callable[..., Any]) -> Callable[..., Any]:
    """Makes a function of parameters and batches treat each row as a batch of its own."""

    def mapped(params: Any, *inputs: jax.Array) -> Any:
        outputs = jax.vmap(functools.partial(function, params))(*(x[:, None] for x in inputs))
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


def _round_up(size: int, minimum: int) -> int:
    """Returns the least `minimum` times a power of two that holds `size`."""
    return minimum << ((size - 1) // minimum).bit_length()


def _as_row(state: Any) -> jax.Array:
    return ravel_pytree(jax.tree.map(lambda x: x.astype(jnp.float32), state))[0]


def _from_row(row: jax.Array, like: Any) -> Any:
    _, unravel = ravel_pytree(jax.tree.map(lambda x: x.astype(jnp.float32), like))
    return jax.tree.map(lambda x, model: x.astype(model.dtype), unravel(row), like)
