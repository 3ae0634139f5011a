"""How far the outputs of a quantized network are from those of the float network."""

from typing import Any

import jax
import jax.numpy as jnp

from ...jax_tools.trees import named_leaves


def compared(outputs: Any, *, logits: bool) -> list[Any]:
    """The outputs that are compared: the logits, or else all floating-point ones."""
    floats = {
        name: output
        for name, output in named_leaves(outputs)
        if jnp.issubdtype(output.dtype, jnp.floating)
    }
    if not floats:
        raise ValueError(
            "`apply` must return floating-point outputs, such as logits, but returned none. "
            "Quantize the function that computes the logits, then wrap your original function in "
            "`gossamer.deployed` to run it with the quantized parameters."
        )
    if not logits:
        return list(floats.values())
    named_so = [name for name in floats if "logits" in name]
    return [floats[next(iter(named_so or floats))]]


def are_logits(outputs: list[Any], *, logits: bool) -> bool:
    """Whether the first output counts as logits: the caller says so, and it has several classes."""
    return logits and outputs[0].shape[-1:] > (1,)


def divergence(exact: list[jax.Array], rounded: list[jax.Array], *, logits: bool) -> jax.Array:
    """The KL divergence of logits in nats, averaged over rows; else the relative squared error."""
    exact, rounded = jax.tree.map(lambda x: x.astype(jnp.float32), (exact, rounded))
    if are_logits(exact, logits=logits):
        log_p, log_q = jax.nn.log_softmax(exact[0]), jax.nn.log_softmax(rounded[0])
        log_ratio = jnp.where(log_p != -jnp.inf, log_p - log_q, 0)  # masked classes would give NaN
        return jnp.mean(jnp.sum(jnp.exp(log_p) * log_ratio, axis=-1))
    errors = [jnp.mean((a - b) ** 2) / _mean_square(a) for a, b in zip(exact, rounded, strict=True)]
    return jnp.mean(jnp.stack(errors))


def probe(exact: list[jax.Array], key: jax.Array, *, logits: bool) -> list[jax.Array]:
    """A random cotangent g of the outputs whose covariance is half the Hessian of `divergence`.

    So for a small change d of the outputs, the mean of (g . d)^2 is the divergence that it causes.
    """
    probes = []
    for output, own_key in zip(exact, jax.random.split(key, len(exact)), strict=True):
        signs = jax.random.rademacher(own_key, output.shape, jnp.float32)
        signs += jnp.zeros_like(output, jnp.float32)  # gives them the sharding of the output
        if are_logits(exact, logits=logits):
            p = jax.nn.softmax(output.astype(jnp.float32))
            noise = jnp.sqrt(p) * signs
            noise -= p * noise.sum(-1, keepdims=True)  # its covariance is now diag(p) - p p^T
            rows = p.size // p.shape[-1]
            cotangent = noise * (1 / (2 * rows)) ** 0.5
        else:
            cotangent = signs * jax.lax.rsqrt(len(exact) * output.size * _mean_square(output))
        probes.append(cotangent.astype(output.dtype))
    return probes


def _mean_square(x: jax.Array) -> jax.Array:
    return jnp.maximum(jnp.mean(x.astype(jnp.float32) ** 2), 1e-30)
