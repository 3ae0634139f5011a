"""A training goes on with fewer and with more nodes."""

import contextlib
import json
import signal
import subprocess
import sys

import chex
import flax.serialization
import jax
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx

import gossamer
from gossamer.core.gossip import bias_correction, gossip, hierarchical, push_sum, topology
from gossamer.core.gradient_compression.compressed_gossip import compressed_mix, few_bits
from gossamer.core.jax_tools import paths

from . import programs, regression
from .regression import Training, draw_rows
from .transforms import TRANSFORMS

SGD = optax.sgd(1.0)


def save(state, folder):
    with ocp.StandardCheckpointer() as writer:
        writer.save(folder, state)
    return folder


def filled(tree):
    """A tree with other numbers in every element, also from node to node."""
    generator = np.random.default_rng(0)

    def fill(x):
        return jax.device_put(generator.uniform(1, 9, x.shape).astype(x.dtype), x.sharding)

    return jax.tree.map(fill, tree)


def check_means(found, saved, template):
    assert jax.tree.structure(found) == jax.tree.structure(template)
    saved, template = paths.flatten(saved), paths.flatten(template)
    for path, array in paths.flatten(found).items():
        expected = np.asarray(saved[path])
        if "per_node" in path:
            # Counts have no mean, so the first node's stand for all.
            one = expected.mean(axis=0) if expected.dtype.kind == "f" else expected[0]
            expected = np.broadcast_to(one, template[path].shape)
            assert array.sharding.is_equivalent_to(template[path].sharding, array.ndim)
        np.testing.assert_allclose(array, expected, rtol=1e-6, strict=True)


@pytest.mark.release
@pytest.mark.parametrize("name", TRANSFORMS)
def test_the_loss_shows_no_step_from_four_nodes_to_two_and_back(name, tmp_path):
    four, two = (Training(TRANSFORMS[name](n), n) for n in (4, 2))
    state, _ = four.train(four.first_state, range(13))
    for old, new, steps in (four, two, range(13, 25)), (two, four, range(25, 37)):
        resumed = gossamer.from_checkpoint(save(state, tmp_path / str(steps[0])), new.first_state)
        models = jax.device_get([gossamer.mean_model(*x) for x in (resumed, state)])
        chex.assert_trees_all_close(*models, atol=1e-7)
        _, undisturbed = old.train(state, steps[:3])
        state, losses = new.train(resumed, steps)
        # Later the curves may part: more nodes send more signs, or more of their largest elements.
        np.testing.assert_allclose(losses[:3], undisturbed, rtol=0.05)


def uneven_shares(n):
    """A directed ring whose first node keeps most of what it has, so that the masses differ."""
    kept = np.diag([0.8] + [0.4] * (n - 1))
    return kept + np.roll(np.eye(n) - kept, 1, axis=0)


def changing_graph(n):
    return optax.chain(SGD, compressed_mix(topology.one_peer_exponential(n), few_bits(4)))


# name: (optimizer for some nodes, old nodes, new nodes). All move the weights by each gradient.
CONSERVING = {
    "residuals": (lambda n: gossamer.sparse_sgd(1.0, rate=8), 4, 3),
    "microbatches": (
        lambda n: optax.MultiSteps(optax.chain(gossip.all_reduce(), optax.sgd(3.0)), 3),
        3,
        1,
    ),
    "local_steps": (lambda n: gossamer.local_steps(SGD, 3, learning_rate=1, momentum=0), 2, 3),
    "push_sum": (lambda n: optax.chain(SGD, push_sum.push_sum(uneven_shares(n))), 3, 2),
    "tracking": (lambda n: bias_correction.gradient_tracking(SGD, topology.ring(n)), 4, 3),
    "groups": (lambda n: hierarchical.node_dpsgd(SGD, topology.ring(n // 2), 2), 4, 6),
    "fewer_matrices": (changing_graph, 4, 2),
    "more_matrices": (changing_graph, 2, 4),
    "lean": (lambda n: gossamer.local_steps(SGD, 3, learning_rate=1, momentum=0, lean=True), 4, 3),
}


@pytest.mark.sampled(1, 1)
@pytest.mark.parametrize("name", CONSERVING)
def test_every_gradient_of_the_old_nodes_arrives_on_every_new_one(name):
    def linear(weights, rows):  # whose gradient does not depend on the weights
        return ((rows @ weights["kernel"]) * rows).sum(axis=1).mean()

    make_optimizer, *numbers = CONSERVING[name]
    old, new = (Training(make_optimizer(n), n, loss=linear) for n in numbers)
    state, _ = old.train(old.first_state, range(5))
    state, _ = new.train(gossamer.from_checkpoint(state, new.first_state), range(5, 7))
    (weights, state), _ = new.train(state, range(101), lambda step: 0 * draw_rows(step))

    total = sum(rows.T @ rows / len(rows) for rows in map(draw_rows, range(7)))
    offsets = 0 if state.node_offsets is None else jax.tree.leaves(state.node_offsets["kernel"])[0]
    kernels = np.asarray(weights["kernel"]) + np.asarray(offsets)
    # A hundred roundings of weights near 7, each by up to 5e-7.
    np.testing.assert_allclose(total + kernels, 0, atol=5e-5)


@pytest.mark.sampled(1, 1)
@pytest.mark.parametrize("name", [name for name in TRANSFORMS if name != "groups"])
def test_a_single_node_hands_on_and_takes_back_its_state(name):
    one, four = (Training(TRANSFORMS[name](n), n).first_state for n in (1, 4))
    saved = filled(one)
    found = gossamer.from_checkpoint(gossamer.from_checkpoint(saved, four), one)
    chex.assert_trees_all_close(*jax.device_get((found, saved)), rtol=1e-6)


@pytest.mark.release
def test_as_many_nodes_get_every_bit_and_whatever_else_was_saved(tmp_path):
    old, new = (Training(changing_graph(4), 4, size).first_state for size in (1, 2))
    saved = {"state": filled(old), "key": jax.random.key(7), "epoch": 3, "order": np.arange(4)}
    template = {"state": new, "key": jax.random.key(0), "epoch": 0, "order": np.zeros(4, int)}
    found = gossamer.from_checkpoint(save(saved, tmp_path / "saved"), template)
    assert jax.random.key_data(found.pop("key")).tolist() == [0, 7]
    assert type(found["epoch"]) is int
    del saved["key"]
    chex.assert_trees_all_equal(*jax.device_get((found, saved)))


@pytest.mark.release
@pytest.mark.parametrize("storage", ["orbax", "msgpack"])
def test_a_train_state_of_linen_is_restored_into_shapes(storage, tmp_path):
    old, new = (
        programs.linen(regression.local_and_sparse(), mesh, is_abstract=True).state[0]
        for mesh in (programs.make_mesh(8, 1), programs.make_mesh(2, 2))
    )
    saved = filled(old)
    if storage == "orbax":
        checkpoint = save(saved, tmp_path / "saved")
    else:
        checkpoint = flax.serialization.msgpack_restore(flax.serialization.to_bytes(saved))
    check_means(gossamer.from_checkpoint(checkpoint, new), saved, new)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_the_state_of_nnx_is_restored(kind, tmp_path):
    old, new = (
        programs.with_nnx(gossamer.sparse_adamw(1e-3), programs.make_mesh(*sizes, kind=kind))
        for sizes in ((3, 2, 1), (2, 2, 2))
    )
    saved, template = filled(nnx.state(old.state)), nnx.state(new.state)
    folder = save(saved, tmp_path / "saved")
    with jax.set_mesh(new.mesh):
        found = gossamer.from_checkpoint(folder, template)
    check_means(found, saved, template)


@pytest.mark.slow
def test_what_does_not_fit_is_refused_with_the_remedy(tmp_path):
    four, two = (Training(gossamer.sparse_sgd(0.1), n) for n in (4, 2))
    saved, (weights, state) = jax.device_get(four.first_state), two.first_state
    with pytest.raises(ValueError, match=r"of 2 nodes, got 4 .*gossamer\.from_checkpoint"):
        two.train(saved, [0])
    with pytest.raises(ValueError, match="only the checkpoint has 0/bias"):
        gossamer.from_checkpoint(saved, ({"kernel": weights["kernel"]}, state))
    with pytest.raises(ValueError, match="only the template has 2"):
        gossamer.from_checkpoint(saved, (weights, state, 0))
    with pytest.raises(ValueError, match=r"0/bias has shape \(3,\) in the template and \(32,\)"):
        gossamer.from_checkpoint(saved, (weights | {"bias": np.zeros(3)}, state))
    with pytest.raises(ValueError, match="must be sharded over the new mesh"):
        gossamer.from_checkpoint(saved, jax.device_get((weights, state)))
    with pytest.raises(FileNotFoundError, match="name the step"):
        gossamer.from_checkpoint(tmp_path, (weights, state))


def run_cluster(address, size, folder, last_step, killed_at=None):
    """The first process's losses by step. If the last one dies, the launcher ends the others."""
    with contextlib.ExitStack() as stack:
        cluster = []
        for index in range(size):
            command = [sys.executable, regression.__file__, address, size, index, folder, last_step]
            if killed_at and index == size - 1:
                command.append(killed_at)
            process = subprocess.Popen(list(map(str, command)), stdout=subprocess.PIPE, text=True)
            cluster.append(stack.enter_context(process))
            stack.callback(process.kill)
        assert cluster[-1].wait(timeout=600) == (-signal.SIGKILL if killed_at else 0)
        if killed_at:
            cluster[0].kill()
        lines = cluster[0].communicate(timeout=600)[0].splitlines()
    records = [json.loads(line) for line in lines if line.startswith("{")]
    return {record["step"]: record["loss"] for record in records}


@pytest.mark.release
def test_three_processes_lose_one_go_on_as_two_and_get_it_back(free_address, tmp_path):
    before = run_cluster(free_address(), 3, tmp_path, 30, killed_at=15)
    fewer = run_cluster(free_address(), 2, tmp_path, 20)
    more = run_cluster(free_address(), 3, tmp_path, 30)
    assert (min(fewer), min(more)) == (10, 20)
    losses = list((before | fewer | more).values())

    three, two = (Training(regression.local_and_sparse(), n, 2) for n in (3, 2))
    state, in_one_process = three.first_state, []
    for training, first in (three, 0), (two, 10), (three, 20):
        state = gossamer.from_checkpoint(state, training.first_state)
        state, part = training.train(state, range(first, first + 10))
        in_one_process += part
    np.testing.assert_allclose(losses, in_one_process, rtol=1e-4)  # sums in another order
    _, undisturbed = three.train(three.first_state, range(30))
    np.testing.assert_allclose(losses, undisturbed, rtol=0.05)
