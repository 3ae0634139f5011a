"""The compiled encoder and decoder step of one checkpoint."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ....core.kernels.cpp import calls
from ....core.programs import compiled
from ....core.programs.weights import Weights
from ....core.quantization import deployed
from ...hub import whisper
from ...hub.whisper import KeysValues
from ...hub.whisper_constants import MAX_TOKENS

FRAME_SECONDS = 0.02  # of the encoder; it joins two frames of features
FULL_WINDOW = 1500  # encoder frames in the 30 s that Whisper was trained on
_SOURCES = "core", "speech/hub", "speech/recognizers/whisper"  # all that tracing a program runs


class Feed(NamedTuple):
    """Tokens for the decoder, and what they may see."""

    tokens: Any  # [batch, tokens] int32
    positions: Any  # [batch, tokens] int32, of each in its text
    slot: Any  # [] int32, where in the cache the first of each window goes
    visible: Any  # [batch, tokens, slots] bool, masks self-attention
    audible: Any  # [batch, 1, frames] bool, masks cross-attention


class WhisperPrograms:
    """Whisper's network, compiled for each shape of its inputs when that first comes up.

    Args:
        params: from `quantized_weights.load`.
        bits: of these weights: 4, 8 or 32.
        folder: keeps the compiled programs for later processes.
    """

    def __init__(self, params: Any, bits: int, folder: Path):
        self.filters = params["encoder.conv1.weight"].shape[1]  # mel filters of the features
        self.vocabulary_size = params["decoder.embed_tokens.weight"].shape[0]
        self._weights = Weights(params)
        self._dtype = jnp.float32 if bits == 32 else jnp.bfloat16  # of keys and values
        # Fusion would save 3% of the encoder's time, and its rounding changes doubtful words.
        transform = deployed if bits < 32 else None
        self._programs = compiled.ProgramCache(folder, _SOURCES, transform, f"{calls.register()}")

    def encode(self, features: np.ndarray) -> KeysValues:
        """Encodes one window ``[2 frames, filters]`` into its memory.

        The memory holds the keys and values of each layer's cross-attention. It is padded to the
        full window, so that one compiled decoder serves windows of all lengths.
        """

        def encode(params: Any, features: jax.Array) -> KeysValues:
            encoded = whisper.encode(params, features, self._dtype)
            memory = whisper.remember(params, encoded, self._dtype)
            padding = [(0, 0), (0, 0), (0, FULL_WINDOW - len(features[0]) // 2), (0, 0)]
            return jax.tree.map(lambda x: jnp.pad(x, padding), memory)

        return self._run(encode, len(features), features[None])

    def start(self, memories: Sequence[KeysValues], beam: int) -> tuple[KeysValues, KeysValues]:
        """Joins the memories of windows to a batch, and makes an empty cache of self-attention."""

        def join(_: Any, memories: list[KeysValues]) -> KeysValues:
            return jax.tree.map(lambda *rows: jnp.concatenate(rows), *memories)

        def empty(params: Any) -> KeysValues:
            # In float32: XLA's CPU would convert all of a bfloat16 cache to update it.
            return whisper.empty_cache(params, batch, beam * MAX_TOKENS)

        batch = len(memories)
        memory = memories[0] if batch == 1 else self._run(join, batch, list(memories))
        return memory, self._run(empty, (batch, beam))

    def step(self, cache: KeysValues, memory: KeysValues, feed: Feed, penalties: np.ndarray) -> Any:
        """Runs the decoder on one token of each hypothesis.

        Args:
            cache: keys and values of self-attention; it is consumed.
            memory: keys and values of cross-attention.
            feed: the tokens, ``[batch, beam]``.
            penalties: ``[vocabulary]``, for the logits.

        Returns:
            Log probabilities ``[batch, beam, vocabulary]``, the new cache, and the queries of
            cross-attention.
        """

        def step(params: Any, cache: KeysValues, memory: KeysValues, *inputs: jax.Array) -> Any:
            *fed, penalties = inputs
            logits, cache, queries = _decode(params, cache, memory, Feed(*fed))
            return [jax.nn.log_softmax(logits + penalties[None, None]), cache, queries]

        return self._run(step, feed.visible.shape, cache, memory, *feed, penalties, donate=(1,))

    def read(self, cache: KeysValues, memory: KeysValues, feed: Feed) -> KeysValues:
        """Adds several known tokens of each window to the cache, which is consumed."""

        def read(params: Any, cache: KeysValues, memory: KeysValues, *fed: jax.Array) -> KeysValues:
            return _decode(params, cache, memory, Feed(*fed)).cache

        return self._run(read, feed.visible.shape, cache, memory, *feed, donate=(1,))

    def _run(self, function: Callable[..., Any], size: Any, *inputs: Any, **options: Any) -> Any:
        return self._programs.run(function, self._weights, size, *inputs, **options)


def _decode(params: Any, cache: KeysValues, memory: KeysValues, feed: Feed) -> whisper.Decoded:
    return whisper.decode(
        params, feed.tokens, feed.positions, cache, feed.visible, memory, feed.audible, feed.slot
    )
