"""A linear model on two nodes, for tests of what a step does around its update."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossamer

from .programs import make_mesh

DRAW = np.random.default_rng(0).normal
START = {"base": DRAW(0, 0.1, (64, 64)).astype("f4"), "kernel": np.zeros((64, 32), "f4")}
BATCHES = DRAW(size=(8, 16, 64)).astype("f4")
SGD = optax.sgd(0.5)


def loss(params, rows):
    return jnp.mean((rows @ params["base"] @ params["kernel"] - rows[:, :32]) ** 2)


def update(tx, params, state, rows):
    value, gradient = jax.value_and_grad(loss)(params, rows)
    updates, state = tx.update(gradient, state, params)
    return optax.apply_updates(params, updates), state, value


class Training:
    """Runs ``step(tx, params, state, other, rows)``, which returns the three in the middle."""

    def __init__(self, optimizer, step=None, other=None, *, kind="Auto", **options):
        self.mesh = make_mesh(2, 1, kind=kind)
        self.tx = gossamer.across_nodes(optimizer, self.mesh)

        def run(params, state, other, rows):
            if step is None:
                return *update(self.tx, params, state, rows)[:2], other
            return step(self.tx, params, state, other, rows)

        self.step = jax.jit(gossamer.per_node(run, self.mesh, batch="rows", **options))
        params, other = jax.device_put((START, other), jax.NamedSharding(self.mesh, jax.P()))
        self.first = params, self.tx.init(params), other

    def run(self, batches=BATCHES, carry=None):
        """Returns the parameters, the state and the other tree after each step."""
        history = [carry or self.first]
        for rows in batches:
            history.append(jax.block_until_ready(self.step(*history[-1], rows)))
        return history[1:]

    def traffic(self, rows=BATCHES[0]):
        return gossamer.measure_traffic(self.step, *self.first, rows, mesh=self.mesh)
