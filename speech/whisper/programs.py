"""The compiled encoder and decoder step of one checkpoint."""

import functools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ...core.kernels import calls
from ...core.quantization import deployed
from ..hub import whisper
from ..hub.whisper import KeysValues
from . import _compiled

LONGEST = 1500  # encoder frames of 20 ms
LENGTH = 448  # tokens of a text, with its prefix


class Programs:
    """Runs parameters of so many bits; each shape is compiled once, and kept in `folder`."""

    def __init__(self, params: Any, bits: int, folder: Path):
        self.filters = params["encoder.conv1.weight"].shape[1]
        leaves, self._tree = jax.tree.flatten(params)
        self._leaves = jax.device_put(leaves)  # a flat list is passed faster
        self._bits, self._folder = bits, folder
        self._dtype = jnp.float32 if bits == 32 else jnp.bfloat16  # of keys and values
        self._programs: dict[Any, Callable[..., Any]] = {}

    def encode(self, features: np.ndarray) -> KeysValues:
        """The memory of one window ``[frames, filters]``, padded to `LONGEST` for one decoder."""

        def encode(params: Any, features: jax.Array) -> KeysValues:
            memory = whisper.remember(
                params, whisper.encode(params, features, self._dtype), self._dtype
            )
            missing = [(0, 0), (0, 0), (0, LONGEST - len(features[0]) // 2), (0, 0)]
            return jax.tree.map(lambda x: jnp.pad(x, missing), memory)

        return self._run(encode, len(features), features[None])

    def start(self, memories: Sequence[KeysValues], beam: int) -> tuple[KeysValues, KeysValues]:
        """The memories of some windows as one batch, and an empty cache."""

        def join(_: Any, memories: list[KeysValues]) -> KeysValues:
            return jax.tree.map(lambda *rows: jnp.concatenate(rows), *memories)

        def empty(params: Any) -> KeysValues:
            # In float32: XLA's CPU would convert all of a bfloat16 cache to update it.
            return whisper.empty_cache(params, batch, beam * LENGTH)

        batch = len(memories)
        memory = memories[0] if batch == 1 else self._run(join, batch, list(memories))
        return memory, self._run(empty, (batch, beam))

    def step(self, cache: KeysValues, memory: KeysValues, tokens: np.ndarray, *others: Any) -> Any:
        """Log probabilities, cache and queries after a token ``[batch, beam]`` of each hypothesis.

        The other inputs are the tokens' position, `visible` and `audible` of `whisper.decode`,
        and penalties ``[vocabulary]``.
        """

        def step(params: Any, cache: KeysValues, memory: KeysValues, *inputs: jax.Array) -> Any:
            tokens, position, visible, audible, penalties = inputs
            positions, start = jnp.full(tokens.shape, position), position * tokens.shape[1]
            found = whisper.decode(
                params, tokens, positions, cache, visible, memory, audible, start
            )
            return [jax.nn.log_softmax(found.logits + penalties[None, None]), *found[1:]]

        return self._run(step, tokens.shape, cache, memory, tokens, *others, donate=(1,))

    def _run(
        self, function: Callable[..., Any], size: Any, *inputs: Any, donate: Sequence[int] = ()
    ) -> Any:
        """Calls a function of the parameters; `size` stands for the shapes of its inputs."""
        key = function.__name__, size
        if key not in self._programs:
            name = f"{key} {self._bits} {calls.register()} {self._tree}"
            taking = function if self._bits == 32 else deployed(function)

            @functools.wraps(function, updated=())
            def flat(leaves: list[Any], *inputs: Any) -> Any:
                return taking(self._tree.unflatten(leaves), *inputs)

            self._programs[key] = _compiled.load(
                self._folder, name, flat, (self._leaves, *inputs), donate
            )
        return self._programs[key](self._leaves, *inputs)
