"""What a step is told that does not suit one of the two modes of `per_node`."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

from .programs import make_mesh

pytestmark = pytest.mark.slow

WIDTH = 64
WEIGHTS = np.zeros((WIDTH, WIDTH), "f4")


def take_step(loss, examples, **options):
    mesh = make_mesh(2, 1)
    optimizer = gossamer.across_nodes(gossamer.local_steps(optax.sgd(1.0), 10), mesh)

    def step(weights, state, batch):
        jax.debug.print("once")
        updates, state = optimizer.update(jax.grad(loss)(weights, batch), state, weights)
        return optax.apply_updates(weights, updates), state

    step = jax.jit(gossamer.per_node(step, mesh, mean_every=None, **{"batch": "batch"} | options))
    return np.asarray(gossamer.mean_model(*step(WEIGHTS, optimizer.init(WEIGHTS), examples)))


def squares(weights, rows):
    return jnp.mean((rows @ weights - 1) ** 2)


def ragged(weights, rows):
    return jax.lax.ragged_dot(rows @ weights, weights[None], jnp.array([len(rows)])).mean()


@pytest.mark.release
def test_the_first_row_is_a_nodes_own_or_the_step_is_told():
    """A loader gives [nodes, examples, ...], and each node's examples move a row of their own."""
    batch = np.zeros((2, 8, WIDTH), "f4")
    batch[[0, 1], :, [0, 1]] = 1
    weights = take_step(lambda w, batch: squares(w, batch[0]), batch, local_batch=True)
    assert weights.any(axis=1).sum() == 2
    with pytest.warns(UserWarning, match="only 1 of 2 nodes from batch.*`local_batch=True`"):
        take_step(lambda w, batch: squares(w, batch[0]), batch)
    take_step(lambda w, batch: squares(w, batch[0]) + squares(w, batch[1]), batch)


@pytest.mark.release
def test_a_step_that_saves_little_is_told_of_the_option():
    def in_chunks(weights, rows):
        chunks = (rows @ weights).reshape(4, -1, WIDTH)
        return jax.lax.scan(lambda total, x: (total + squares(weights, x), None), 0.0, chunks)[0]

    with pytest.warns(UserWarning, match=r"the step may send.*local_batch=True"):
        take_step(in_chunks, np.ones((512, WIDTH), "f4"))


def test_an_attempt_that_fails_leaves_nothing_in_the_program(capfd):
    with pytest.warns(UserWarning, match="cannot be divided as a whole: ragged_dot"):
        take_step(ragged, np.ones((8, WIDTH), "f4"))
    jax.effects_barrier()
    assert capfd.readouterr().out == "once\n"


def test_a_batch_that_may_hold_more_than_examples_is_not_divided_in_silence():
    batch = {"rows": np.ones((8, WIDTH), "f4"), "class_weights": np.ones(4, "f4")}
    with pytest.warns(UserWarning, match="batch/class_weights and batch/rows differ in length"):
        take_step(lambda w, batch: squares(w, batch["rows"]), batch, local_batch=True)
    with pytest.raises(NotImplementedError, match="own examples either: batch/class_weights"):
        take_step(lambda w, batch: ragged(w, batch["rows"]), batch)


def test_a_fixed_size_of_the_batch_gets_the_remedy():
    def loss(weights, rows):
        return squares(weights, rows.reshape(8, WIDTH))

    with pytest.raises(TypeError, match="Take the number of examples from the batch itself"):
        take_step(loss, np.ones((8, WIDTH), "f4"), local_batch=True)


def test_own_examples_need_a_batch():
    with pytest.raises(ValueError, match="`local_batch` needs the argument"):
        take_step(squares, WEIGHTS, batch=None, local_batch=True)


@pytest.mark.parametrize("local_batch", [False, True])
def test_the_steps_scopes_and_lines_survive(local_batch):
    mesh = make_mesh(2, 1)
    optimizer = gossamer.across_nodes(gossamer.sparse_sgd(1.0, dense=True), mesh)

    def step(state, rows):
        with jax.named_scope("my_scope"):
            return optimizer.update(rows.T @ jax.lax.tanh(rows), state)

    on_nodes = jax.jit(gossamer.per_node(step, mesh, batch="rows", local_batch=local_batch))
    text = on_nodes.lower(optimizer.init(WEIGHTS), WEIGHTS).as_text(debug_info=True)
    assert re.search(r"my_scope\)?/tanh", text)
    assert f'modes_test.py":{step.__code__.co_firstlineno + 2}:' in text
