"""Exchanges in wrong places are refused, with the right one."""

import chex
import jax
import numpy as np
import optax
import pytest

from gossamer.core import learners
from gossamer.core.gossip import (
    bias_correction,
    gossip,
    hierarchical,
    push_sum,
    topology,
    topology_algebra,
)
from gossamer.core.gradient_compression import compressed_gossip, sparsification
from gossamer.core.training.moving_average import moving_average

from ..gossip.gossip_cases import one_update, random_tree

RING = topology.ring(4)
MEANS = {
    "mean": gossip.all_reduce(),
    "nodes": hierarchical.all_reduce_inside(2),
    "ScaleCom": sparsification.scalecom(4),
}
AVERAGES = {
    "gossip": gossip.mix(RING),
    "push-sum": push_sum.push_sum(RING.matrix()),
    "D2": bias_correction.d2(optax.identity(), topology_algebra.lazy(RING)),
    "compressed": compressed_gossip.compressed_mix(RING, compressed_gossip.few_bits(8)),
}
LINKS = MEANS | AVERAGES


def update(transform, engine="vmap"):
    params = random_tree(0, 4)
    state = learners.replicate(transform.init(jax.tree.map(lambda x: x[0], params)), 4)
    run = learners.parallelize(one_update(transform), 4, engine=engine)
    return run(params, random_tree(1, 4), state)


@pytest.mark.sampled(0, 1, newest=1)
@pytest.mark.parametrize("name", LINKS)
def test_an_exchange_that_a_learner_may_skip_is_refused(name):
    lonely = optax.apply_if_finite(optax.chain(optax.trace(0.9), LINKS[name]), 3)
    with pytest.raises(ValueError, match="around the optimizer alone"):
        update(lonely, "shard_map")
    update(lonely)  # where all are in one place nobody waits


@pytest.mark.slow
@pytest.mark.parametrize("name", LINKS)
def test_an_exchange_without_learners_is_refused(name):
    params = random_tree(0, 1)
    with pytest.raises(NameError, match="no axis of learners 'learner' here: run the step by"):
        jax.jit(LINKS[name].update)(params, LINKS[name].init(params), params)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", AVERAGES)
def test_nothing_of_optax_follows_an_average_of_weights(name):
    for last in (optax.sgd(0.1), optax.clip_by_global_norm(1.0), optax.add_decayed_weights(0.1)):
        with pytest.raises(ValueError, match="must be the last link of an optax chain, got optax"):
            update(optax.chain(AVERAGES[name], last))
    with pytest.raises(ValueError, match="`params` must be given"):
        AVERAGES[name].update(random_tree(0, 4), AVERAGES[name].init(random_tree(0, 4)))
    inner = optax.chain(optax.sgd(0.1), AVERAGES[name])
    found, _ = update(optax.chain(inner, optax.identity(), moving_average(0.9)))
    assert np.isfinite(found["matrix"]).all()


MIX, SGD = gossip.mix(RING), optax.sgd(0.1)


def only_matrices(tree):
    return jax.tree.map(lambda x: x.ndim == 2, tree)


def all_but_matrices(tree):
    return jax.tree.map(lambda x: x.ndim != 2, tree)


WRONG_ORDERS = {
    "injected": optax.chain(MIX, optax.inject_hyperparams(optax.sgd)(0.1)),
    "injected schedule": optax.chain(MIX, optax.inject_hyperparams(optax.adam)(lambda step: 0.1)),
    "named": optax.named_chain(("mix", MIX), ("sgd", SGD)),
    "named inside": optax.chain(MIX, optax.named_chain(("sgd", SGD))),
    "masked": optax.chain(gossip.dpsgd(SGD, RING), optax.masked(optax.scale(-1), True)),
    "masks that overlap": optax.chain(
        optax.masked(MIX, only_matrices), optax.masked(SGD, only_matrices)
    ),
}


@pytest.mark.newest
@pytest.mark.parametrize("name", WRONG_ORDERS)
def test_a_wrong_order_is_refused_in_other_spellings(name):
    with pytest.raises(ValueError, match="must be the last link of an optax chain, got optax"):
        update(WRONG_ORDERS[name])


RIGHT_ORDERS = {
    "injected": optax.chain(optax.inject_hyperparams(optax.sgd)(0.1), MIX),
    "named": optax.named_chain(("sgd", SGD), ("mix", MIX), ("nothing", optax.identity())),
    "injected observer": optax.chain(SGD, MIX, optax.inject_hyperparams(optax.zero_nans)()),
    "empty mask": optax.chain(SGD, MIX, optax.masked(optax.scale(-1), False)),
    "other weights": optax.chain(
        optax.masked(optax.chain(SGD, MIX), only_matrices), optax.masked(SGD, all_but_matrices)
    ),
    "frozen by a function": optax.chain(
        SGD, MIX, optax.masked(optax.set_to_zero(), all_but_matrices)
    ),
    "frozen by a factor": optax.chain(SGD, MIX, optax.masked(optax.scale(0), all_but_matrices)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", RIGHT_ORDERS)
def test_what_leaves_the_average_alone_is_accepted(name):
    (found, _), (expected, _) = update(RIGHT_ORDERS[name]), update(optax.chain(SGD, MIX))
    chex.assert_trees_all_close(found["matrix"], expected["matrix"], atol=1e-6)
