"""What a run trains of Whisper: all weights, the codes of a 4-bit base, or adapters on that base.

With a policy the base's activations have 4 bits too.  They are smoothed and rotated as its weights
are, which leaves them nearly normal, and each frame or token has a clip or steps of its own.
"""

import dataclasses
import functools
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from .....core.quantization import CHANNEL, deployed, max_abs, sawb, trainable
from .....core.quantization.policy import quantize_rows
from ....hub import whisper
from .. import adapters as low_rank
from .token_loss import Apply

Params = dict[str, Any]
_LINEAR = re.compile(r".*\.layers\..*(_proj|fc\d)\.weight")
_SINUSOIDS = "encoder.embed_positions.weight"
_ACTIVATIONS = {
    "int4": quantize_rows(4),
    "int4_paper": sawb(4, CHANNEL),
    "int4_max": max_abs(4, CHANNEL),
}


class Trainables(NamedTuple):
    """The parameters of a run, and the network as their function."""

    params: Params
    apply: Apply
    merge: Callable[[Params], Params]  # to all weights of Whisper, in float32


def all_weights(params: Params) -> Trainables:
    """Trains every parameter but the encoder's fixed positions."""
    fixed = {_SINUSOIDS: params[_SINUSOIDS]}
    return Trainables(
        {name: x for name, x in params.items() if name not in fixed},
        lambda trained, *inputs: whisper.apply(fixed | trained, *inputs),
        lambda trained: fixed | trained,
    )


def adapters(base: Params, rank: int, seed: int) -> Trainables:
    """Sets up low-rank adapters (LoRA) on the frozen, quantized Whisper parameters `base`.

    Returns their factors, the network as their function, and a function that merges them.
    """
    params = low_rank.draw(base, filter(_LINEAR.fullmatch, base), rank, seed)
    return Trainables(params, _apply_beside(base), functools.partial(low_rank.merge, base))


def codes(base: Params) -> Trainables:
    """Trains the codes of the linear layers of `base`, its biases and its normalizations."""
    chosen = {name: x for name, x in base.items() if _LINEAR.fullmatch(name) or len(x.shape) == 1}
    frozen = {name: x for name, x in base.items() if name not in chosen}
    return Trainables(
        trainable(chosen),
        _apply_beside(frozen),
        lambda trained: low_rank.merge(frozen | trained, {}),
    )


def with_activations(base: Params, policy: str) -> Params:
    """Returns quantized parameters whose linear layers round their inputs to 4 bits."""
    changes = {"activation": _ACTIVATIONS[policy]}
    return {
        name: dataclasses.replace(x, **changes) if _LINEAR.fullmatch(name) else x
        for name, x in base.items()
    }


def _apply_beside(frozen: Params) -> Apply:
    def apply(trained: Params, *inputs: jax.Array) -> jax.Array:
        # Behind the barrier, XLA does not unpack constant codes while it compiles.
        return deployed(whisper.apply)(jax.lax.optimization_barrier(frozen) | trained, *inputs)

    return apply
