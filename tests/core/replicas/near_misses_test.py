"""Chains that only look like a wrong order train as the right order does."""

import optax
import pytest

import gossamer

from .generated import chains, parts
from .small_programs import assert_same_weights, program, train

pytestmark = pytest.mark.slow

SGD, RING = optax.sgd(0.03), gossamer.topology.ring(4)
GOSSIP, LOCAL = gossamer.dpsgd(SGD, RING), gossamer.local_steps(SGD, 3)


def with_loss(tx):
    """Passes the loss that `reduce_on_plateau` needs."""
    return optax.GradientTransformation(tx.init, lambda *x: tx.update(*x, value=1.0))


# By the transform that a log message names: the chain, and an equivalent one.
NEAR_MISSES = {
    "centralize": (
        optax.chain(GOSSIP, optax.centralize()),
        optax.chain(optax.centralize(), GOSSIP),
    ),
    "adaptive_grad_clip": (optax.chain(GOSSIP, optax.adaptive_grad_clip(100.0)), GOSSIP),
    "contrib.reduce_on_plateau": (
        with_loss(optax.chain(GOSSIP, optax.contrib.reduce_on_plateau(patience=100))),
        GOSSIP,
    ),
    "clip_by_global_norm": (optax.chain(LOCAL, optax.clip_by_global_norm(100.0)), LOCAL),
}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", NEAR_MISSES)
def test_a_later_transform_that_may_be_harmless_is_logged(name, fresh_log):
    assert_same_weights(*map(train, NEAR_MISSES[name]))
    assert f"optax.{name} follows" in fresh_log.text


def test_gossip_steps_may_be_accumulated(fresh_log):
    later = optax.chain(GOSSIP, optax.MultiSteps(optax.identity(), 2))
    assert_same_weights(train(later), train(optax.MultiSteps(GOSSIP, 2)))
    assert not fresh_log.text


def test_a_tolerated_transform_does_not_hide_a_wrong_one():
    with pytest.raises(ValueError, match=r"got optax\.scale after it"):
        train(optax.chain(GOSSIP, optax.chain(optax.centralize(), SGD)))


@pytest.mark.parametrize("engine", ["pmap", "across_nodes"])
def test_schedule_free_may_wrap_gossip(engine, fresh_log):
    chosen = program(wrappers=(parts.schedule_free,), engine=engine)
    assert chains.check(chosen, seed=0).startswith("right")
    assert "optax" not in fresh_log.text


def test_mechanize_around_gossip_is_logged(fresh_log):
    train(optax.contrib.mechanize(GOSSIP))
    assert "`optax.contrib.mechanize` rescales" in fresh_log.text
