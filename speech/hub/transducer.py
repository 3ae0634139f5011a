"""An imported transducer, as pure functions of its parameters."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

Params = dict[str, Any]


class Transducer(NamedTuple):
    """Parameters, and the functions that take them; quantizing replaces both."""

    params: dict[str, Params]
    """Of "features", "encoder", "predictor" and "joiner"."""
    extract: Callable[[Params, np.ndarray], np.ndarray]
    """Features ``[frames, size]`` of a waveform ``[samples]``."""
    encode: Callable[..., Any]
    """Vectors ``[batch, fewer frames, size]`` of features ``[batch, frames, size]``."""
    predict: Callable[..., Any]
    """Vectors ``[batch, labels, size]`` after each of ``[batch, labels]``, and the state.

    The first label is the blank; a third argument is the state of the labels before.
    """
    join: Callable[..., Any]
    """Logits ``[..., labels]`` of encoder and predictor vectors."""
    symbols: tuple[str, ...]
    """Of each label; U+2581 marks the start of a word, as in SentencePiece."""
    blank: int
    max_symbols: int
    """Maximum labels emitted per frame."""


def dense(params: Params, x: jax.Array) -> jax.Array:
    """``x`` times "kernel", with "bias" if there is one."""
    product = x @ params["kernel"]
    if "bias" in params:
        product += jnp.broadcast_to(params["bias"], product.shape)
    return product


def in_order(layers: Params) -> list[Params]:
    """Layers named ``layer_N`` by their numbers; JAX sorts their names, so 10 before 2."""
    return [layers[f"layer_{number}"] for number in range(len(layers))]


def find(tensors: Mapping[str, np.ndarray], name: str, program: str) -> np.ndarray:
    """A tensor of a checkpoint; raises `ValueError` if it is missing."""
    if name not in tensors:
        raise ValueError(f"`tensors` must hold {name!r}; it is not {program}.")
    return np.asarray(tensors[name])
