"""A miniature Parakeet in four bits: its logits, and a step that trains its adapters."""

import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ...core.quantization import deployed
from ...speech.config.run import SpeechConfig
from ...speech.jobs.fine_tuning.parakeet import trained_part
from ...speech.recognizers.parakeet import network as parakeet
from .._harness.parakeet_shapes import DURATIONS, FILTERS, SIZE, list_shapes
from .program import Program, step
from .quantization import round_all

TOKENS, ROWS, FRAMES, LENGTH = 128, 4, 16, 6  # the last token is the blank


def _logits(params: Any, features: jax.Array, lengths: jax.Array, tokens: jax.Array) -> jax.Array:
    """``[rows, frames, tokens so far, tokens + durations]``."""
    encoded, _ = parakeet.encode(params, features, lengths)
    predicted, _ = parakeet.predict(params, tokens, parakeet.initial_state(params, ROWS))
    return parakeet.join(params, encoded[:, :, None], predicted[:, None])


def _draw(key: jax.Array) -> tuple[Any, ...]:
    """Weights in four bits, and the inputs of `_logits`."""
    shapes, params = list_shapes(TOKENS, is_plain=False), {}
    for own_key, name in zip(jax.random.split(key, len(shapes)), shapes, strict=True):
        shape = shapes[name]
        if len(shape) > 1:
            params[name] = jax.random.normal(own_key, shape) / math.sqrt(math.prod(shape[1:]))
        else:
            params[name] = jnp.full(shape, float(name.endswith(("weight", "running_var"))))
    features = jax.random.normal(key, (ROWS, FRAMES * parakeet.SUBSAMPLING, FILTERS))
    lengths = features.shape[1] - 20 * jnp.arange(ROWS)
    tokens = jax.random.randint(key, (ROWS, LENGTH), 0, TOKENS - 1)
    return round_all(_logits, params, features, lengths, tokens), features, lengths, tokens


def _adapters(n: int) -> Program:
    def loss(params: Any, inputs: Any, key: jax.Array) -> Any:
        base, batch = inputs
        part = trained_part.split_off(base, 1, TOKENS - 1, DURATIONS)
        return part.loss_function(np.arange(TOKENS), SpeechConfig(), None)(params, batch, key)

    def start(key: jax.Array) -> tuple[Any, ...]:
        base, _, _, tokens = _draw(key)
        batch = {
            "frames": jax.random.normal(key, (ROWS, FRAMES, SIZE)),
            "paddings": jnp.zeros((ROWS, FRAMES)),
            "prefix": jnp.full((ROWS, 1), TOKENS - 1),
            "labels": tokens,
            "label_paddings": jnp.zeros((ROWS, LENGTH)),
        }
        return {"params": trained_part.draw_adapters(base, 1, 16, 0)}, (base, batch)

    return step(loss, start, n)


PROGRAMS = {
    "parakeet_4_bits": lambda n: Program(deployed(_logits), _draw),
    "parakeet_adapters": _adapters,
}
