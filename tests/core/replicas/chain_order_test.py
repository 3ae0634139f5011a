"""The check of a chain's order is skipped, and breaks nothing, if optax's internals change."""

import inspect
import re

import chex
import jax
import jax.numpy as jnp
import optax
import pytest

import gossamer
from gossamer.core import gossip

PARAMS = jnp.arange(2.0 * 32 * 32).reshape(2, 32, 32)
MIX = gossip.mix(gossamer.topology.ring(2))


def rename(function, old, new):
    """Returns a copy of a function of optax, in which a variable has another name."""
    source, count = re.subn(rf"(?<![.\w]){old}\b", new, inspect.getsource(function))
    assert count
    names = dict(function.__globals__)
    exec(source, names)
    return names[function.__name__]


def update(tx):
    state = jax.vmap(tx.init)(PARAMS)
    return jax.jit(jax.vmap(tx.update, axis_name="learner"))(PARAMS, state, PARAMS)[0]


def chain_of(chain):
    return chain(optax.sgd(0.1), MIX, chain(optax.identity()))


def named_chain_of(named_chain):
    last = named_chain(("same", optax.identity()))
    return named_chain(("sgd", optax.sgd(0.1)), ("mix", MIX), ("last", last))


@pytest.mark.parametrize(
    ("function", "build", "variable"),
    [
        *((optax.chain, chain_of, name) for name in ("fn", "update_fns", "updates", "state")),
        *((optax.named_chain, named_chain_of, name) for name in ("name", "transforms")),
    ],
)
def test_renamed_variables_skip_the_check(function, build, variable, skipped_diagnostics):
    expected = update(build(function))
    assert not skipped_diagnostics
    chex.assert_trees_all_equal(update(build(rename(function, variable, "renamed"))), expected)
    assert skipped_diagnostics
    skipped_diagnostics.clear()


def test_renamed_closure_of_a_wrapper_skips_the_check(skipped_diagnostics):
    masked = rename(optax.masked, "inner", "renamed")
    found = update(optax.chain(MIX, masked(optax.identity(), True)))
    chex.assert_trees_all_equal(found, update(MIX))
    assert skipped_diagnostics
    skipped_diagnostics.clear()


def test_straight_through_survives_a_renamed_chain(skipped_diagnostics):
    tx = gossamer.straight_through(optax.sgd(0.1), lambda w, x: x @ w, jnp.ones((1, 32)))
    chained = rename(optax.chain, "fn", "renamed")(optax.clip(1.0), tx)
    updates, _ = jax.eval_shape(lambda w: chained.update(w, chained.init(w), w), PARAMS[0])
    assert updates.shape == (32, 32)
    assert skipped_diagnostics
    skipped_diagnostics.clear()
