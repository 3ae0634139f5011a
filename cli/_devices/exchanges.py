"""Trainings whose learners exchange gradients or weights, beside dense AdamW."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

from ...core import learners
from ...core.gossip import gossip, topology
from ...core.gradient_compression import sparse_adamw
from ...core.mesh_nodes.meshes import make_mesh
from ...core.mesh_nodes.optimizer import across_nodes
from ...core.mesh_nodes.step import per_node
from ...core.quantization import round_weights, straight_through
from . import networks
from .check import Devices, Timed, Trial, draw_normal

Optimizer = Callable[[int], optax.GradientTransformation]  # for a number of learners

LEARNING_RATE = 1e-3
_ROWS = 256
_STEPS = 32  # two rounds of `diloco`, and a few steps that show the second exchange
_SIMULATED_LEARNERS = 4


def train_on_nodes(optimizer: Optimizer, devices: Devices) -> Trial:
    """Trains by the README's calls, on two nodes; a single device is a single node."""
    num_nodes = min(2, len(devices))
    shape, names = (num_nodes, len(devices) // num_nodes), ("data", "fsdp")
    if devices[0] == jax.devices()[0]:
        mesh = make_mesh(shape, names)
    else:  # the CPU beside an accelerator
        mesh = jax.sharding.Mesh(np.reshape(devices, shape), names)
    model, rows = networks.Perceptron(), draw_normal(_ROWS, networks.FEATURES)
    batch = jax.device_put(rows, jax.NamedSharding(mesh, jax.P(names)))
    variables = networks.draw_variables(model, rows)
    variables = jax.device_put(variables, jax.NamedSharding(mesh, jax.P()))

    state = networks.create_state(model, variables, across_nodes(optimizer(num_nodes), mesh))
    on_nodes = per_node(networks.train_step, mesh, batch="batch", mean_every=_STEPS)
    shardings = jax.tree.map(lambda x: x.sharding, state)  # which stay, so one program serves
    step = jax.jit(on_nodes, out_shardings=(shardings, None)).lower(state, batch).compile()
    state, results = networks.train(step, state, batch, _STEPS)

    dense = networks.create_state(model, state.params, optax.adamw(LEARNING_RATE))
    plain_step = functools.partial(jax.jit(networks.train_step), dense, batch)
    _, results["loss of the common weights"] = plain_step()
    return Trial(results, _continue(step, state, batch), plain_step)


def train_simulated_learners(optimizer: Optimizer, devices: Devices) -> Trial:
    """Trains four learners on one device, which so checks exchanges without a second device."""
    model, n = networks.Perceptron(), _SIMULATED_LEARNERS
    rows = draw_normal(n, _ROWS // n, networks.FEATURES)
    variables, batch = networks.draw_variables(model, rows), jax.device_put(rows, devices[0])
    step = learners.parallelize(networks.train_step, n)

    def start(tx: optax.GradientTransformation) -> Any:
        state = learners.replicate(networks.create_state(model, variables, tx), n)
        return jax.device_put(state, devices[0])

    state, results = networks.train(step, start(optimizer(n)), batch, _STEPS)
    dense = start(optax.chain(gossip.all_reduce(), optax.adamw(LEARNING_RATE)))
    return Trial(results, _continue(step, state, batch), functools.partial(step, dense, batch))


def train_as_the_tour(devices: Devices) -> Trial:
    """Trains with the three transforms under `shard_map`, on up to two sites of two hosts."""
    num_hosts = min(2, len(devices))
    mesh = jax.sharding.Mesh(np.reshape(devices, (-1, num_hosts)), ("site", "host"))
    each = jax.P(mesh.axis_names)
    model = networks.EqualLayers()
    rows = draw_normal(mesh.size, _ROWS // mesh.size, networks.FEATURES)
    variables = networks.draw_variables(model, rows)
    batch = jax.device_put(rows, jax.NamedSharding(mesh, each))

    @jax.jit
    @jax.shard_map(mesh=mesh, in_specs=each, out_specs=each)
    def step(*arguments: Any) -> Any:
        results = networks.train_step(*jax.tree.map(lambda x: x[0], arguments))
        return jax.tree.map(lambda x: x[None], results)

    tx = sparse_adamw(LEARNING_RATE, rate=20, axis_name="site")
    tx = gossip.dpsgd(tx, topology.ring(num_hosts), axis_name="host")
    tx = straight_through(tx, model.apply, rows[0])
    start = networks.create_state(model, variables, tx)
    # The first step must recognize these weights as the rounding of its floats.
    start = start.replace(params=round_weights(tx, start.opt_state))
    state, results = networks.train(step, learners.replicate(start, mesh), batch, _STEPS)

    plain = networks.create_state(model, variables, optax.adamw(LEARNING_RATE))
    plain_step = functools.partial(step, learners.replicate(plain, mesh), batch)
    return Trial(results, _continue(step, state, batch), plain_step)


def _continue(step: Callable[..., Any], state: Any, batch: jax.Array) -> Timed:
    """Returns a function that trains on, so that steps with an exchange are timed too."""

    def next_step() -> Any:
        nonlocal state
        state, _ = step(state, batch)
        return state

    return next_step
