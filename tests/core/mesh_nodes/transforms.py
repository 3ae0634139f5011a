"""Every transform that exchanges something, for the tests of bytes and of memory."""

import numpy as np
import optax

import gossamer
from gossamer.core.gossip import (
    bias_correction,
    gossip,
    hierarchical,
    local_sgd,
    push_sum,
    topology,
    topology_algebra,
)
from gossamer.core.gradient_compression.compressed_gossip import compressed_mix, few_bits, largest

from ..gradient_compression.compressors import LISTED

ADAMW = optax.adamw(1e-3)


def compressed(compressor):
    return lambda n: gossamer.sparse_adamw(1e-3, rate=100, compressor=compressor)


def directed_ring(n):
    return (np.eye(n) + np.roll(np.eye(n), 1, axis=0)) / 2


# name: a function from the number of nodes to the optimizer
TRANSFORMS = {
    "all_reduce": lambda n: optax.chain(gossip.all_reduce(), ADAMW),
    "rate_1": lambda n: gossamer.sparse_adamw(1e-3, rate=1),
    "sparse_adamw": compressed(None),
    "sparse_sgd": lambda n: gossamer.sparse_sgd(0.1, 0.9),
    "low_rank_adamw": lambda n: gossamer.low_rank_adamw(1e-3),
    # `sparse_adamw` uses `clt_k` by default.
    **{name: compressed(compressor) for name, compressor in LISTED.items() if name != "clt_k"},
    "ring": lambda n: gossamer.dpsgd(ADAMW, topology.ring(n), order="awc"),
    "one_peer": lambda n: gossamer.dpsgd(ADAMW, topology.one_peer_exponential(n), order="atc"),
    "delay_by_one": lambda n: gossamer.delay_by_one(ADAMW, n),
    "push_sum": lambda n: optax.chain(ADAMW, push_sum.push_sum(directed_ring(n))),
    "d2": lambda n: bias_correction.d2(ADAMW, topology_algebra.lazy(topology.ring(n))),
    "tracking": lambda n: bias_correction.gradient_tracking(ADAMW, topology.complete(n)),
    "groups": lambda n: hierarchical.node_dpsgd(ADAMW, topology.ring(n // 2), 2, order="awc"),
    "four_bit_gossip": lambda n: optax.chain(ADAMW, compressed_mix(topology.ring(n), few_bits(4))),
    "sparse_gossip": lambda n: optax.chain(ADAMW, compressed_mix(topology.ring(n), largest(100))),
    "every": lambda n: optax.chain(
        ADAMW, local_sgd.every(gossip.mix(topology.complete(n), order="awc"), 10)
    ),
    "local_steps": lambda n: gossamer.local_steps(ADAMW, 10),
    "local_gossip": lambda n: gossamer.local_steps(ADAMW, 10, topology.complete(n)),
    "local_sparse": lambda n: gossamer.local_steps(ADAMW, 10, gossamer.scalecom(100)),
    "diloco": lambda n: gossamer.diloco(1e-3),
    "muloco": lambda n: gossamer.muloco(1e-3),
    "diloco_overlap": lambda n: gossamer.diloco(1e-3, overlap=True),
    "lean_local_steps": lambda n: gossamer.local_steps(ADAMW, 10, lean=True),
    "diloco_1_bit": lambda n: gossamer.diloco(1e-3, bits=1),
}
