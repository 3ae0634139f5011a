"""The divergence of a quantized network's outputs from the float network's."""

from typing import Any

import jax
import jax.numpy as jnp

from ...trees import named_leaves


def compared(outputs: Any, *, logits: bool) -> list[Any]:
    """The outputs to compare: the logits, or all floating-point ones; refuses if there are none."""
    found = [
        (name, x) for name, x in named_leaves(outputs) if jnp.issubdtype(x.dtype, jnp.floating)
    ]
    if not found:
        raise ValueError(
            "`apply` must return floating-point numbers, such as logits, but has none; quantize "
            "the function that gives them, and run the other one by `deployed`."
        )
    if logits:
        found = ([pair for pair in found if "logits" in pair[0]] or found)[:1]
    return [x for _, x in found]


def are_logits(exact: list[Any], *, logits: bool) -> bool:
    """Whether to treat the output as logits, which needs more than one class."""
    return logits and exact[0].shape[-1:] > (1,)


def divergence(exact: list[jax.Array], found: list[jax.Array], *, logits: bool) -> jax.Array:
    """The KL divergence in nats, averaged over rows, for logits; else relative squared error."""
    exact, found = ([x.astype(jnp.float32) for x in each] for each in (exact, found))
    if are_logits(exact, logits=logits):
        p, q = jax.nn.log_softmax(exact[0]), jax.nn.log_softmax(found[0])
        is_possible = p != -jnp.inf
        return jnp.mean(jnp.sum(jnp.exp(p) * jnp.where(is_possible, p - q, 0), axis=-1))
    errors = (jnp.mean((a - b) ** 2) / _power(a) for a, b in zip(exact, found, strict=True))
    return jnp.mean(jnp.stack([*errors]))


def probe(exact: list[jax.Array], key: jax.Array, *, logits: bool) -> list[jax.Array]:
    """Random g such that the mean of (g . d)^2 is the divergence caused by small changes d."""
    keys = jax.random.split(key, len(exact))
    signs = [  # sharded as the outputs are
        jnp.zeros_like(x, jnp.float32) + jax.random.rademacher(k, x.shape, jnp.float32)
        for k, x in zip(keys, exact, strict=True)
    ]
    if are_logits(exact, logits=logits):
        p = jax.nn.softmax(exact[0].astype(jnp.float32))
        spread = jnp.sqrt(p) * signs[0]  # less its mean, it has the covariance diag(p) - p p^T
        signs = [(spread - p * spread.sum(-1, keepdims=True)) * (p.shape[-1] / (2 * p.size)) ** 0.5]
    else:
        pairs = zip(signs, exact, strict=True)
        signs = [g * jax.lax.rsqrt(len(exact) * g.size * _power(x)) for g, x in pairs]
    return [g.astype(x.dtype) for g, x in zip(signs, exact, strict=True)]


def _power(x: jax.Array) -> jax.Array:
    return jnp.maximum(jnp.mean(x.astype(jnp.float32) ** 2), 1e-30)
