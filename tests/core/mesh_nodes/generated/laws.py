"""What a step under `per_node` must give for any loss, with the methods that people use."""

import functools
import re

import jax
import numpy as np
import optax

import gossamer
from gossamer.core.jax_tools import paths

from ..programs import make_mesh
from . import losses, metrics

SGD = optax.sgd(1.0)
TOLERANCE = 1e-8  # in float64, of values up to thousands that pass through sines
NUM_METRICS = 8  # of one step


def check(seed):
    """Holds the program of a seed to all laws; it needs float64."""
    generator = np.random.default_rng(seed)
    loss = losses.draw_loss(generator, separable=seed % 2 == 1)
    weights, batch = losses.draw_weights(generator), losses.draw_batch(generator)
    num_nodes = int(generator.integers(2, 5))
    devices_of_node = 2 if generator.integers(4) == 0 else 1
    method = str(generator.choice(["local_steps", "gossip"]))
    if method == "local_steps" and seed % 4 >= 2:
        method = "lean_steps"
    print(f"{method} on {num_nodes} x {devices_of_node} devices\n{loss}")  # shown for a failure

    value, gradient = jax.device_get(jax.jit(jax.value_and_grad(loss))(weights, batch))
    own = Training(loss, method, num_nodes, devices_of_node)
    check_first_step(own, weights, batch, value, gradient)
    if loss.separable:
        weights_of_nodes = [losses.draw_weights(generator) for _ in range(num_nodes)]
        check_loop(own, weights_of_nodes, batch)
    compressed = Training(loss, "scalecom", num_nodes, devices_of_node)
    check_compressor(compressed, weights, batch, value, gradient)


def check_first_step(training, weights, batch, value, gradient):
    """With equal weights the loss is the unchanged one, and the mean model takes its gradient."""
    found, stepped = training.step_own([weights] * training.num_nodes, batch)
    assert_close(found, value, "the first loss")
    for name in weights:
        assert_close(weights[name] - stepped[name].mean(0), gradient[name], f"mean gradient {name}")


def check_loop(training, weights_of_nodes, batch):
    """With weights that differ, loss and gradients are those of a loop over the nodes."""
    by_loop = jax.jit(jax.value_and_grad(training.loss.by_loop))
    value, gradients = jax.device_get(by_loop(weights_of_nodes, batch))
    found, stepped = training.step_own(weights_of_nodes, batch)
    assert_close(found, value, "the loop's loss")
    for name in stepped:
        mixed = np.tensordot(training.mixing, [x[name] for x in weights_of_nodes], 1)
        own_gradients = training.num_nodes * np.array([x[name] for x in gradients])
        assert_close(mixed - stepped[name], own_gradients, f"the loop's gradient {name}")


def check_compressor(training, weights, batch, value, gradient):
    """What was applied and what is held back add up to the gradient."""
    stepped, state, found = training.step(weights, training.first_state, batch)
    (residuals,) = jax.tree.leaves(state.node_optimizer[0].residual)  # [nodes, all weights]
    assert_close(found, value, "the compressed step's loss")
    applied = ravel(weights) - ravel(stepped)
    assert applied.any()
    assert residuals.any()
    assert_close(applied + residuals.mean(0), ravel(gradient), "what was applied and held back")


def check_metrics(seed):
    """A step returns the global batch's metrics, or its report names them; it needs float64.

    With `local_batch`, each node must also step by the gradient of its own examples.
    """
    generator = np.random.default_rng(seed)
    weights, batch = losses.draw_weights(generator), losses.draw_batch(generator)
    num_nodes, is_local = int(generator.integers(2, 5)), bool(generator.integers(4))
    drawn = {f"metric_{n}": metrics.draw_metric(generator) for n in range(NUM_METRICS)}
    loss = metrics.draw_metric(generator, ["mean", "sum", "norm", "variance", "microbatches"])
    print(f"{num_nodes} nodes, {is_local=}", *(drawn | {"loss": loss}).items(), sep="\n")

    def compute(weights, old, batch):
        def forward(weights):
            x = batch["rows"] @ weights["square"]
            value = loss(x, batch, old) + (x**2).mean()
            return value, {name: metric(x, batch, old) for name, metric in drawn.items()}

        return jax.grad(forward, has_aux=True)(weights)

    mesh, optimizer, state, _ = make_optimizer("local_steps", num_nodes, 1)

    def step(weights, state, old, batch):
        gradient, found = compute(weights, old, batch)
        updates, state = optimizer.update(gradient, state, weights)
        return optax.apply_updates(weights, updates), state, found

    options = {"batch": "batch", "local_batch": is_local, "mean_every": None}
    step, unchanged = jax.jit(gossamer.per_node(step, mesh, **options)), jax.jit(compute)
    old, sharded = np.float64(0.5), jax.device_put(batch, jax.NamedSharding(mesh, jax.P("learner")))
    report = gossamer.measure_traffic(step, weights, state, old, sharded, mesh=mesh).differences
    named = {*re.findall(r"metric_\d+", " ".join(report))}
    common, state, found = jax.device_get(step(weights, state, old, sharded))
    for name, expected in jax.device_get(unchanged(weights, old, batch)[1]).items():
        assert name not in named or not drawn[name].is_exact, f"{name} is named without cause"
        if name not in named:
            assert_close(found[name], expected, f"{name}, which the report does not name")

    if is_local:
        stepped = common["square"] + unstack(state.node_offsets)["square"]
        for node in range(num_nodes):
            own = {key: np.split(array, num_nodes)[node] for key, array in batch.items()}
            gradient = unchanged(weights, old, own)[0]["square"]
            assert_close(weights["square"] - stepped[node], gradient, f"the step of node {node}")


def assert_close(found, expected, what):
    np.testing.assert_allclose(found, expected, TOLERANCE, TOLERANCE, equal_nan=False, err_msg=what)


def ravel(tree):
    return np.concatenate([np.ravel(array) for array in jax.tree.leaves(tree)])


def unstack(of_nodes):
    """The arrays [nodes, ...] of a part of the state, by the names of their weights."""
    return {path[0]: array for path, array in paths.flatten(of_nodes).items()}


@functools.cache  # `across_nodes` remembers what it has traced
def make_optimizer(method, num_nodes, devices_of_node):
    """The mesh, the optimizer, its first state, and the matrix by which it mixes the weights."""
    mesh, ring = make_mesh(num_nodes, devices_of_node), gossamer.topology.ring(num_nodes)
    inner, mixing = {
        "local_steps": (gossamer.local_steps(SGD, 100), np.eye(num_nodes)),
        "lean_steps": (gossamer.local_steps(SGD, 100, lean=True), np.eye(num_nodes)),
        "gossip": (gossamer.dpsgd(SGD, ring, order="awc"), ring.matrix()),
        "scalecom": (optax.chain(gossamer.scalecom(4, beta=1.0, dense=False), SGD), None),
    }[method]
    # The optimizer sees one vector, and so compiles in a fraction of the time. Lean steps would
    # then store their anchor.
    optimizer = gossamer.across_nodes(
        inner if method == "lean_steps" else optax.flatten(inner), mesh
    )
    zeros = {name: np.zeros(shape) for name, shape in losses.WEIGHT_SHAPES.items()}
    return mesh, optimizer, jax.device_get(optimizer.init(zeros)), mixing


class Training:
    """The step of a loss under one method."""

    def __init__(self, loss, method, num_nodes, devices_of_node):
        self.loss, self.num_nodes = loss, num_nodes
        self.mesh, optimizer, self.first_state, self.mixing = make_optimizer(
            method, num_nodes, devices_of_node
        )

        def step(weights, state, batch):
            value, gradient = jax.value_and_grad(loss)(weights, batch)
            updates, state = optimizer.update(gradient, state, weights)
            return optax.apply_updates(weights, updates), state, value

        self._step = jax.jit(gossamer.per_node(step, self.mesh, batch="batch", mean_every=None))

    def step(self, weights, state, batch):
        batch = jax.device_put(batch, jax.NamedSharding(self.mesh, jax.P(self.mesh.axis_names)))
        return jax.device_get(self._step(weights, state, batch))

    def step_own(self, weights_of_nodes, batch):
        """Returns the loss, and the nodes' weights [nodes, ...] after a step from these."""
        stacked = jax.tree.map(lambda *arrays: np.stack(arrays), *weights_of_nodes)
        offsets = jax.tree.structure(self.first_state.node_offsets).unflatten(
            jax.tree.leaves(stacked)
        )
        zeros = jax.tree.map(np.zeros_like, weights_of_nodes[0])
        common, state, value = self.step(
            zeros, self.first_state._replace(node_offsets=offsets), batch
        )
        return value, {name: common[name] + x for name, x in unstack(state.node_offsets).items()}
