"""Exchanges in wrong places are refused, with the right one."""

import inspect
import warnings

import chex
import jax
import numpy as np
import optax
import pytest

import gossamer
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
from gossamer.core.replicas import surroundings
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


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", LINKS)
def test_an_exchange_that_a_learner_may_skip_is_refused(name):
    lonely = optax.apply_if_finite(optax.chain(optax.trace(0.9), LINKS[name]), 3)
    with pytest.raises(ValueError, match="Wrap only the local optimizer"):
        update(lonely, "shard_map")
    update(lonely)  # where all are in one place nobody waits


@pytest.mark.slow
@pytest.mark.parametrize("name", LINKS)
def test_an_exchange_without_learners_is_refused(name):
    params = random_tree(0, 1)
    with pytest.raises(NameError, match=r"no axis 'learner' here\. Wrap the training step"):
        jax.jit(LINKS[name].update)(params, LINKS[name].init(params), params)


@pytest.mark.release
@pytest.mark.parametrize("name", AVERAGES)
def test_nothing_of_optax_follows_an_average_of_weights(name):
    for last in (optax.sgd(0.1), optax.clip_by_global_norm(1.0), optax.add_decayed_weights(0.1)):
        with pytest.raises(ValueError, match="must be last in an optax chain, got optax"):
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
    "partitioned": optax.chain(MIX, optax.partition({"all": SGD}, "all")),
    "selective": optax.chain(MIX, optax.selective_transform(SGD, freeze_mask=False)),
    "flattened": optax.chain(MIX, optax.flatten(SGD)),
    "if finite": optax.chain(MIX, optax.apply_if_finite(SGD, 3)),
    "at some steps": optax.chain(MIX, optax.conditionally_transform(SGD, lambda step: step > 3)),
    "accumulated": optax.chain(MIX, optax.MultiSteps(SGD, 2)),
    "masks that overlap": optax.chain(
        optax.masked(MIX, only_matrices), optax.masked(SGD, only_matrices)
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", WRONG_ORDERS)
def test_a_wrong_order_is_refused_in_other_spellings(name):
    with pytest.raises(ValueError, match="must be last in an optax chain, got optax"):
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
    "another partition": optax.chain(
        optax.masked(optax.chain(SGD, MIX), only_matrices),
        optax.partition({True: optax.identity(), False: SGD}, only_matrices),
    ),
    "a guard alone": optax.chain(SGD, MIX, optax.apply_if_finite(optax.identity(), 3)),
    "no accumulation": optax.chain(SGD, MIX, optax.apply_every(1)),
    "frozen by a factor": optax.chain(SGD, MIX, optax.masked(optax.scale(0), all_but_matrices)),
}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", RIGHT_ORDERS)
def test_what_leaves_the_average_alone_is_accepted(name):
    (found, _), (expected, _) = update(RIGHT_ORDERS[name]), update(optax.chain(SGD, MIX))
    chex.assert_trees_all_close(found["matrix"], expected["matrix"], atol=1e-6)


OUTER_STEPS = {
    "diloco": gossamer.diloco(1e-2, bits=32),
    "muloco": gossamer.muloco(1e-2),
    "local_steps": gossamer.local_steps(SGD, 4),
    "lean local_steps": gossamer.local_steps(SGD, 4, lean=True),
}


@pytest.mark.sampled(0, always=["diloco"])
@pytest.mark.parametrize("name", OUTER_STEPS)
def test_reduce_on_plateau_after_an_outer_step_is_refused_with_a_way_that_works(name):
    chain = optax.chain(OUTER_STEPS[name], optax.contrib.reduce_on_plateau())
    with pytest.raises(ValueError, match=r"optax\.contrib\.reduce_on_plateau.*inject_hyperparams"):
        update(chain)


# Values for the arguments of optax's transforms that have no default; any other gets 0.5.
ARGUMENTS = {
    **dict.fromkeys(["inner", "fast_optimizer", "base_optimizer", "optimizer"], SGD),
    **dict.fromkeys(["should_transform_fn", "step_size_fn"], lambda step: step + 2),
    **dict.fromkeys(["sync_period", "max_linesearch_steps", "key", "k"], 2),
    **{"tx": SGD, "adv_optimizer": SGD, "mask": True, "freeze_mask": False},
    **{"transforms": {"all": SGD}, "param_labels": "all"},
}
KEEP_THE_AVERAGE = {"identity", "zero_nans", "set_to_zero", "freeze", "keep_params_nonnegative"}
MAY_KEEP_IT = {"centralize", "adaptive_grad_clip", "reduce_on_plateau"}  # which are logged
# These only run other transforms, or a function of the user's.
NO_RULES = {"chain", "named_chain", "stateless", "stateless_with_tree_map"}
NO_RULES |= {"inject_hyperparams", "inject_stateful_hyperparams"}
NO_RULES |= {"snapshot", "monitor", "measure_with_ema"}


def list_transforms_of_optax():
    for module in optax, optax.contrib:
        for name, factory in vars(module).items():
            if inspect.isfunction(factory) and not name.startswith("_") and name not in NO_RULES:
                returns = str(inspect.signature(factory).return_annotation)
                if "GradientTransformation" in returns or name in ("dog", "dowg"):
                    yield name, factory


@pytest.mark.slow
def test_each_transform_of_optax_is_refused_after_an_average_unless_it_keeps_it():
    params = {"matrix": jax.ShapeDtypeStruct((4, 4), np.float32)}

    def report(updates, state, params):
        surroundings.check_average(params)
        raise LookupError("accepted")

    average = optax.GradientTransformation(optax.init_empty_state, report)
    accepted, transforms = set(), dict(list_transforms_of_optax())
    for name, factory in transforms.items():
        required = {
            x.name: ARGUMENTS.get(x.name, 0.5)
            for x in inspect.signature(factory).parameters.values()
            if x.default is x.empty or x.name in ("k", "key", "learning_rate")
        }
        with warnings.catch_warnings(action="ignore"):  # of those that optax has deprecated
            chain = optax.chain(average, factory(**required))
            state = jax.eval_shape(chain.init, params)
        with pytest.raises(
            (ValueError, LookupError), match=r"last in an optax chain|accepted"
        ) as caught:
            chain.update(params, state, params)
        if caught.type is LookupError:
            accepted.add(name)
    assert len(transforms) > 100
    assert accepted == KEEP_THE_AVERAGE | MAY_KEEP_IT
