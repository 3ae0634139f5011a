"""Gossip for models in flax linen, flax nnx and equinox.

    pip install equinox
    python examples/gossip_with_modules.py

Each function below trains the same perceptron with four learners on a ring. What differs is how a
library keeps its parameters: linen gives a tree of arrays, nnx a module that a step changes and
returns, equinox a module whose arrays are partitioned from its functions.
"""

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import gossamer

LEARNERS, STEPS = 4, 400
OPTIMIZER = gossamer.dpsgd(optax.adam(1e-2), gossamer.topology.ring(LEARNERS))


def batches():
    """Points [learners, rows, 2], and whether they lie in a ring."""
    generator = np.random.default_rng(0)
    for _ in range(STEPS):
        x = generator.normal(size=(LEARNERS, 32, 2)).astype(np.float32)
        yield x, (np.abs(np.linalg.norm(x, axis=-1) - 1.2) < 0.5).astype(np.float32)


def entropy(logits, y):
    """The mean loss of a batch."""
    return optax.sigmoid_binary_cross_entropy(logits[:, 0], y).mean()


def train_linen():
    """Parameters are a tree of arrays."""
    model = nn.Sequential([nn.Dense(32), nn.tanh, nn.Dense(32), nn.tanh, nn.Dense(1)])

    def step(params, state, x, y):
        loss, gradients = jax.value_and_grad(lambda p: entropy(model.apply(p, x), y))(params)
        updates, state = OPTIMIZER.update(gradients, state, params)
        return optax.apply_updates(params, updates), state, loss

    run = gossamer.parallelize(step, LEARNERS)
    params = model.init(jax.random.key(0), jnp.zeros((1, 2)))
    params, state = gossamer.replicate((params, OPTIMIZER.init(params)), LEARNERS)
    loss = jnp.zeros(LEARNERS)
    for x, y in batches():
        params, state, loss = run(params, state, x, y)
    return loss, gossamer.average(params)


def train_nnx():
    """The step changes a module and its optimizer, and returns both."""
    rngs = nnx.Rngs(0)
    layers = [nnx.Linear(2, 32, rngs=rngs), nnx.tanh, nnx.Linear(32, 32, rngs=rngs), nnx.tanh]
    model = nnx.Sequential(*layers, nnx.Linear(32, 1, rngs=rngs))
    optimizer = nnx.Optimizer(model, OPTIMIZER, wrt=nnx.Param)

    def step(model, optimizer, x, y):
        loss, gradients = nnx.value_and_grad(lambda model: entropy(model(x), y))(model)
        optimizer.update(model, gradients)
        return model, optimizer, loss

    run = gossamer.parallelize(step, LEARNERS)
    model, optimizer = gossamer.replicate((model, optimizer), LEARNERS)
    loss = jnp.zeros(LEARNERS)
    for x, y in batches():
        model, optimizer, loss = run(model, optimizer, x, y)
    return loss, gossamer.average(model)


def train_equinox():
    """The arrays of a module are partitioned from the rest."""
    model = eqx.nn.MLP(2, 1, 32, 2, activation=jnp.tanh, key=jax.random.key(0))
    params, rest = eqx.partition(model, eqx.is_array)

    def step(params, state, x, y):
        def loss_of(params):
            return entropy(jax.vmap(eqx.combine(params, rest))(x), y)

        loss, gradients = jax.value_and_grad(loss_of)(params)
        updates, state = OPTIMIZER.update(gradients, state, params)
        return eqx.apply_updates(params, updates), state, loss

    run = gossamer.parallelize(step, LEARNERS)
    params, state = gossamer.replicate((params, OPTIMIZER.init(params)), LEARNERS)
    loss = jnp.zeros(LEARNERS)
    for x, y in batches():
        params, state, loss = run(params, state, x, y)
    return loss, eqx.combine(gossamer.average(params), rest)


if __name__ == "__main__":
    for train in (train_linen, train_nnx, train_equinox):
        losses, _ = train()
        print(f"{train.__name__:14} loss of each learner: {', '.join(f'{x:.3f}' for x in losses)}")
