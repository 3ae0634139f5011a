"""Products, normalizations and attention."""

from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from ...jax_tools.guarded_softmax import softmax_or_zeros
from .._masking import MASKED_SOFTMAX
from .reductions import widen
from .shapes import check_indices
from .signature import Array, Operator


def per_channel(values: Array, ndim: int) -> Array:
    """Reshapes [channels] to broadcast with [batch, channels, ...] of `ndim` axes."""
    return values.reshape(-1, *(1,) * (ndim - 2))


def _general_product(
    xp: Any,
    a: Array,
    b: Array,
    c: Array = None,
    *,
    alpha: float = 1.0,
    beta: float = 1.0,
    transA: int = 0,
    transB: int = 0,
) -> Array:
    product = jnp.matmul(a.mT if transA else a, b.mT if transB else b)
    product = product if alpha == 1 else alpha * product
    return product if c is None else product + beta * c


def _standardize(x: Array, axes: tuple[int, ...], epsilon: float) -> tuple[Array, Array, Array]:
    """Gives `x` zero mean and unit variance; also returns its mean and inverse deviation."""
    mean = jnp.mean(widen(x), axes, keepdims=True)
    centered = x - mean
    inverse = jax.lax.rsqrt(jnp.mean(centered**2, axes, keepdims=True) + epsilon)
    return (centered * inverse).astype(x.dtype), mean, inverse


def _layer_norm(
    xp: Any,
    x: Array,
    scale: Array,
    bias: Array = None,
    *,
    axis: int = -1,
    epsilon: float = 1e-5,
    stash_type: int = 1,
) -> tuple[Array, Array, Array]:
    standard, mean, inverse = _standardize(x, tuple(range(x.ndim))[axis:], epsilon)
    return standard * scale if bias is None else standard * scale + bias, mean, inverse


def _rms_norm(
    xp: Any, x: Array, scale: Array, *, axis: int = -1, epsilon: float = 1e-5, stash_type: int = 1
) -> Array:
    mean_square = jnp.mean(widen(x) ** 2, tuple(range(x.ndim))[axis:], keepdims=True)
    return (x * jax.lax.rsqrt(mean_square + epsilon)).astype(x.dtype) * scale


def _group_norm(
    xp: Any,
    x: Array,
    scale: Array,
    bias: Array,
    *,
    num_groups: int,
    epsilon: float = 1e-5,
    stash_type: int = 1,
) -> Array:
    standard, _, _ = _standardize(x.reshape(len(x), num_groups, -1), (2,), epsilon)
    # Before opset 21 there is a scale for each group, and from then on one for each channel.
    scale, bias = (jnp.repeat(y, x.shape[1] // len(y)) for y in (scale, bias))
    return standard.reshape(x.shape) * per_channel(scale, x.ndim) + per_channel(bias, x.ndim)


def _instance_norm(xp: Any, x: Array, scale: Array, bias: Array, *, epsilon: float = 1e-5) -> Array:
    return _group_norm(xp, x, scale, bias, num_groups=x.shape[1], epsilon=epsilon)


def _batch_norm(
    xp: Any,
    x: Array,
    scale: Array,
    bias: Array,
    mean: Array,
    variance: Array,
    *,
    epsilon: float = 1e-5,
    momentum: float = 0.9,
    training_mode: Literal[0] = 0,
) -> Array:
    factor = per_channel(scale * jax.lax.rsqrt(variance + epsilon), x.ndim)
    return ((x - per_channel(mean, x.ndim)) * factor + per_channel(bias, x.ndim)).astype(x.dtype)


def _unit_norm(xp: Any, x: Array, *, axis: int = -1, p: Literal[1, 2] = 2) -> Array:
    norm = jnp.linalg.vector_norm(x, axis=axis, keepdims=True, ord=p)
    return x / jnp.where(norm > 0, norm, 1)


def _split_heads(x: Array, num_heads: int) -> Array:
    """Reshapes [batch, length, heads * size] to [batch, heads, length, size], unless it is that."""
    return x if x.ndim == 4 else x.reshape(*x.shape[:2], num_heads, -1).swapaxes(1, 2)


def _join_heads(x: Array, like: Array) -> Array:
    return x if like.ndim == 4 else x.swapaxes(1, 2).reshape(*like.shape[:2], -1)


def _guarded_softmax(xp: Any, x: Array, y: Array = None) -> Array:
    """Takes the softmax of the sum, with zeros for NaN. Either term may hold a mask, or both."""
    scores = widen(x) if y is None else jnp.add(widen(x), widen(y))
    return softmax_or_zeros(scores).astype(x.dtype)


def _masked_softmax(scores: Array, bias: Array) -> Array:
    """Takes the softmax of the sum. A bias of -inf hides a key; a query without any gets zeros."""
    if bias is None:
        return jax.nn.softmax(widen(scores)).astype(scores.dtype)
    is_visible = bias != -jnp.inf
    biased = widen(scores) + jnp.where(is_visible, bias, 0)
    return jax.nn.softmax(biased, where=is_visible).astype(scores.dtype)


def _attention(
    xp: Any,
    query: Array,
    key: Array,
    value: Array,
    mask: Array = None,
    *,
    is_causal: int = 0,
    q_num_heads: int = 0,
    kv_num_heads: int = 0,
    scale: float | None = None,
    softcap: float = 0.0,
    softmax_precision: int = 1,
    qk_matmul_output_mode: int = 0,
) -> Array:
    """Computes the operator Attention, without a cache, and without its scores as an output."""
    queries = _split_heads(query, q_num_heads)
    keys, values = (_split_heads(x, kv_num_heads) for x in (key, value))
    # [batch, heads, keys, size]; a group of query heads may share one head of keys and values.
    keys, values = (jnp.repeat(x, queries.shape[1] // x.shape[1], 1) for x in (keys, values))
    scores = jnp.einsum("bhqd,bhkd->bhqk", widen(queries), widen(keys))
    scores *= queries.shape[-1] ** -0.5 if scale is None else scale
    if softcap:
        scores = softcap * jnp.tanh(scores / softcap)

    bias = jnp.where(mask, 0.0, -jnp.inf) if mask is not None and mask.dtype == bool else mask
    if bias is not None and bias.shape[-1] > 1:  # A mask that is too short hides the last keys.
        missing = (0, scores.shape[-1] - bias.shape[-1])
        bias = jnp.pad(bias, [*[(0, 0)] * (bias.ndim - 1), missing], constant_values=-jnp.inf)
    if is_causal:
        is_earlier = np.tri(*scores.shape[2:], dtype=bool)
        bias = jnp.where(is_earlier, 0.0 if bias is None else bias, -jnp.inf)
    weights = _masked_softmax(scores, bias)
    return _join_heads(jnp.einsum("bhqk,bhkd->bhqd", weights, values), query).astype(query.dtype)


def _rotary_embedding(
    xp: Any,
    x: Array,
    cosines: Array,
    sines: Array,
    positions: Array = None,
    *,
    interleaved: int = 0,
    num_heads: int = 0,
    rotary_embedding_dim: int = 0,
) -> Array:
    heads = _split_heads(x, num_heads)
    size = rotary_embedding_dim or heads.shape[-1]
    if positions is not None:
        positions = check_indices(positions, len(cosines))
        cosines, sines = (jnp.take(table, positions, 0) for table in (cosines, sines))
    # [batch, 1, length, size / 2]. Each pair of elements is turned as a complex number.
    cosines, sines = (table[:, None, :, : size // 2] for table in (cosines, sines))
    if interleaved:
        real, imaginary = heads[..., 0:size:2], heads[..., 1:size:2]
    else:
        real, imaginary = heads[..., : size // 2], heads[..., size // 2 : size]
    parts = [cosines * real - sines * imaginary, sines * real + cosines * imaginary]
    turned = jnp.stack(parts, -1 if interleaved else -2).reshape(*heads.shape[:-1], size)
    return _join_heads(jnp.concatenate([turned, heads[..., size:]], -1), x)


OPERATORS: dict[str, Operator] = {
    "Attention": _attention,
    "BatchNormalization": _batch_norm,
    "Einsum": lambda xp, x, *others, equation: jnp.einsum(equation.replace(" ", ""), x, *others),
    "Gemm": _general_product,
    "GroupNormalization": _group_norm,
    "InstanceNormalization": _instance_norm,
    "LayerNormalization": _layer_norm,
    "LpNormalization": _unit_norm,
    MASKED_SOFTMAX: _guarded_softmax,
    "MatMul": lambda xp, x, y: xp.matmul(x, y),
    "RMSNormalization": _rms_norm,
    "RotaryEmbedding": _rotary_embedding,
}
