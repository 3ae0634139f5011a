"""The calls of the native kernel of attention; see cpp/attention.cpp.

It never holds the matrix of scores, and stops at the last visible key, so that a cache costs only
as much as is filled. Keys and values in bfloat16 halve its time.
"""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ..cpp import calls
from .xla import HIDDEN_SCORE

_MIN_RELATIVE_SIZE = 32  # of a head, for the kernel with relative positions


def supports(query: jax.Array, key: jax.Array, value: jax.Array) -> bool:
    """Whether `attend` is available, and takes these arrays."""
    return (
        bool(query.size)
        and query.shape[-1] in (64, 128)
        and query.shape[:-3] == key.shape[:-3]
        and query.dtype == jnp.float32
        and key.dtype == value.dtype in (jnp.float32, jnp.bfloat16)
        and not jax.typeof(query).sharding.mesh.explicit_axes
        and calls.register()
    )


def attend(
    heads_first: bool, query: jax.Array, key: jax.Array, value: jax.Array, visible: jax.Array
) -> jax.Array:
    """Computes `xla.attend`."""
    call = jax.ffi.ffi_call(calls.ATTENTION, jax.typeof(query), vmap_method="broadcast_all")
    return call(query, key, value, visible, heads_first=heads_first)


def supports_relative(query: jax.Array, *others: jax.Array) -> bool:
    """Whether `attend_relative` is available, and takes this query and these other float arrays."""
    return (
        bool(query.size)
        and query.shape[-1] >= _MIN_RELATIVE_SIZE
        and all(x.dtype == jnp.float32 for x in (query, *others))
        and not jax.typeof(query).sharding.mesh.explicit_axes
        and calls.register()
    )


def attend_relative(
    distance_keys: jax.Array,
    visible: jax.Array,
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    distance_query: jax.Array,
) -> jax.Array:
    """Computes `xla.attend_relative`."""
    scale, bias, fill = (
        jnp.full((1, 1, 1, 1), term, jnp.float32)
        for term in (query.shape[-1] ** -0.5, 0, HIDDEN_SCORE)
    )
    terms = visible[:, None], scale, bias, fill, distance_query, distance_keys[None]
    return attend_with_terms(query, key, value, terms, (-3, -3, -3), jax.typeof(query))


def attend_with_terms(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    terms: Sequence[Any],
    sequence_axes: tuple[int, int, int],
    output_type: Any,
    *,
    is_shifted: bool = True,
) -> jax.Array:
    """Computes ``softmax(where(visible, scale * query @ key.T + bias, fill)) @ value``.

    Args:
        query: float32, with a head's features on its last axis.
        key: as `query`; it has size 1 along the axes that share their keys.
        value: as `key`.
        terms: `visible`, `scale`, `bias` and `fill`, each broadcastable to ``[..., queries,
            keys]``. The queries and keys of relative positions may follow.
        sequence_axes: of the query, the key and the value, counted from the end.
        output_type: the shape and dtype of the result, whose axes are those of the query.
        is_shifted: whether the softmax subtracts the maximum.
    """
    query_axis, key_axis, value_axis = map(np.int32, sequence_axes)
    axes = {"query_axis": query_axis, "key_axis": key_axis, "value_axis": value_axis}
    call = jax.ffi.ffi_call(calls.ATTENTION, output_type, vmap_method="expand_dims")
    return call(query, key, value, *terms, **axes, is_shifted=is_shifted)
