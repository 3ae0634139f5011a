"""A perceptron trained by each kind of exchange between learners."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...core.gossip import delayed_mean, gossip, local_sgd, push_sum, topology
from ...core.gradient_compression import (
    compressed_gossip,
    low_rank,
    optimizers,
    scalecom,
    sign,
    sparsification,
)
from ...core.gradient_compression.error_feedback import error_feedback
from .program import SGD, Program, step

SIZE, LAYERS = 512, 3
_OPTIMIZERS: dict[str, Callable[[int], optax.GradientTransformation]] = {
    "all_reduce": lambda n: optax.chain(gossip.all_reduce(), SGD),
    "ring": lambda n: gossip.dpsgd(SGD, topology.ring(n), order="awc"),
    "random_ring": lambda n: gossip.dpsgd(SGD, topology.random_ring(n, seed=0), order="awc"),
    "one_peer": lambda n: gossip.dpsgd(SGD, topology.one_peer_exponential(n), order="awc"),
    "delay_by_one": lambda n: delayed_mean.delay_by_one(SGD, n),
    "push_sum": lambda n: optax.chain(
        SGD, push_sum.push_sum((np.eye(n) + np.roll(np.eye(n), 1, 1)) / 2)
    ),
    "choco": lambda n: optax.chain(
        SGD, compressed_gossip.compressed_mix(topology.ring(n), compressed_gossip.few_bits(4))
    ),
    "local_steps": lambda n: local_sgd.local_steps(SGD, 10),
    "scalecom": lambda n: optax.chain(scalecom(100), SGD),
    "sparse_adamw": lambda n: optimizers.sparse_adamw(1e-3),
    "top_k": lambda n: optax.chain(error_feedback(sparsification.local_top_k(), 100), SGD),
    "power_sgd": lambda n: optax.chain(error_feedback(low_rank.power_sgd(), 100), SGD),
    "signs": lambda n: optax.chain(error_feedback(sign.sign_compressor(), 32), SGD),
}


def _perceptron(name: str, n: int) -> Program:
    def loss(weights: list[jax.Array], x: jax.Array, key: jax.Array) -> tuple[jax.Array, Any]:
        return jnp.mean(functools.reduce(lambda x, w: jnp.tanh(x @ w), weights, x) ** 2), {}

    def start(key: jax.Array) -> tuple[Any, ...]:
        batch, *weights = jax.random.normal(key, (1 + LAYERS, SIZE, SIZE))
        return [x / SIZE**0.5 for x in weights], batch

    return step(loss, start, n, _OPTIMIZERS[name](n))


PROGRAMS = {name: functools.partial(_perceptron, name) for name in _OPTIMIZERS}
