"""Gossip for models in flax linen, flax nnx and equinox.

    pip install equinox
    python examples/gossip_with_modules.py

Each function below trains the same perceptron on four nodes in a ring, in its library's usual loop.
`across_nodes` wraps the optimizer, `per_node` the step, and `mean_model` gives the result. Any
other optimizer of gossamer, such as `diloco`, can take the place of `dpsgd`.
"""

import math

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import gossamer

NODES, STEPS = 4, 400
MESH = gossamer.make_mesh((math.gcd(NODES, jax.device_count()),), ("data",))  # shared by the nodes
GOSSIP = gossamer.dpsgd(optax.adam(1e-2), gossamer.topology.ring(NODES))


def draw(seed, number=128):
    """Points [number, 2], and whether they lie in a ring."""
    x = np.random.default_rng(seed).normal(size=(number, 2)).astype(np.float32)
    return x, (np.abs(np.linalg.norm(x, axis=-1) - 1.2) < 0.5).astype(np.float32)


def loss(network, x, y):
    """The cross-entropy of a function from points to logits [number, 1]."""
    return optax.sigmoid_binary_cross_entropy(network(x)[:, 0], y).mean()


def train_linen(tx):
    """Parameters are a tree of arrays."""
    model = nn.Sequential([nn.Dense(32), nn.tanh, nn.Dense(32), nn.tanh, nn.Dense(1)])

    def train_step(params, state, batch):
        gradients = jax.grad(lambda params: loss(model.bind(params), *batch))(params)
        updates, state = tx.update(gradients, state, params)
        return optax.apply_updates(params, updates), state

    step = jax.jit(gossamer.per_node(train_step, MESH, batch="batch"))
    params = model.init(jax.random.key(0), jnp.zeros((1, 2)))
    state = tx.init(params)
    for seed in range(STEPS):
        params, state = step(params, state, draw(seed))
    return model.bind(gossamer.mean_model(params, state))


def train_nnx(tx):
    """The step changes a module and its optimizer in place."""
    rngs = nnx.Rngs(0)
    layers = [nnx.Linear(2, 32, rngs=rngs), nnx.tanh, nnx.Linear(32, 32, rngs=rngs), nnx.tanh]
    model = nnx.Sequential(*layers, nnx.Linear(32, 1, rngs=rngs))

    def train_step(model, optimizer, batch):
        optimizer.update(model, nnx.grad(loss)(model, *batch))

    step = nnx.jit(gossamer.per_node(train_step, MESH, batch="batch"))
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
    for seed in range(STEPS):
        step(model, optimizer, draw(seed))
    return gossamer.mean_model(model, optimizer)


def train_equinox(tx):
    """A module is a tree of arrays and functions, and takes one point at a time."""
    model = eqx.nn.MLP(2, 1, 32, 2, activation=jnp.tanh, key=jax.random.key(0))

    def train_step(model, state, batch):
        gradients = eqx.filter_grad(lambda model: loss(jax.vmap(model), *batch))(model)
        updates, state = tx.update(gradients, state, eqx.filter(model, eqx.is_array))
        return eqx.apply_updates(model, updates), state

    step = eqx.filter_jit(gossamer.per_node(train_step, MESH, batch="batch"))
    state = tx.init(eqx.filter(model, eqx.is_array))
    for seed in range(STEPS):
        model, state = step(model, state, draw(seed))
    return jax.vmap(gossamer.mean_model(model, state))


def main():
    """Prints the accuracy of each network."""
    x, y = draw(STEPS, number=10_000)  # a seed that training does not use
    print("Training on", jax.devices()[0].device_kind)
    with jax.set_mesh(MESH):
        for train in (train_linen, train_nnx, train_equinox):
            network = train(gossamer.across_nodes(GOSSIP, MESH, num_nodes=NODES))
            print(f"{train.__name__:14}{np.mean((network(x)[:, 0] > 0) == y):.1%} right")


if __name__ == "__main__":
    main()
