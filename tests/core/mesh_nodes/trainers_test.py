"""Tiny programs with the habits of the trainers in docs/trainers.md.

Each takes local steps of SGD with momentum, and must have the losses of a loop over the nodes.
"""

import functools
import sys

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer

from . import named_arrays
from .programs import make_mesh

WIDTH, LAYERS, NODES = 64, 2, 2
SGD = optax.sgd(0.5, momentum=0.9)
ROUND = 100  # local steps, more than any test takes
_draw = np.random.default_rng(0).normal
KERNEL = (_draw(size=(WIDTH, LAYERS, WIDTH)) / WIDTH**0.5).astype(np.float32)
BATCHES = _draw(size=(6, 8, WIDTH)).astype(np.float32)  # [steps, examples, width]


def loss_of(kernel, rows):
    def layer(hidden, matrix):
        return jnp.tanh(hidden @ matrix), None

    hidden, _ = jax.lax.scan(layer, rows, jnp.moveaxis(kernel, 1, 0))
    return jnp.mean((hidden - rows) ** 2)


def assert_losses_of_a_loop(losses, microbatches=1):
    value_and_grad = jax.jit(jax.value_and_grad(loss_of))
    expected = np.zeros(len(BATCHES))
    for batches in np.split(BATCHES, NODES, axis=1):
        kernel, momentum, total = KERNEL, 0, 0
        for step, rows in enumerate(batches):
            loss, gradient = value_and_grad(kernel, rows)
            expected[step] += loss / NODES
            total += np.asarray(gradient) / microbatches
            if (step + 1) % microbatches == 0:
                momentum, total = 0.9 * momentum + total, 0
                kernel = kernel - 0.5 * momentum
    # Sums of 256 terms in another order, through five updates.
    np.testing.assert_allclose(losses, expected, rtol=1e-5)


def assert_sends_little(step, *arguments, mesh):
    sent = gossamer.measure_traffic(step, *arguments, mesh=mesh)
    assert sent.num_bytes <= sent.dense_bytes / 90


def local_sgd(mesh):
    return gossamer.across_nodes(gossamer.local_steps(SGD, ROUND), mesh)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:'sharding_names' is deprecated")  # with any optimizer
def test_a_pure_state_of_nnx_that_is_sharded_by_logical_rules():
    """As in MaxText, whose scanned layers have their names under two keys."""
    mesh, names, rules = make_mesh(NODES, 2), ("embed", "layers", "mlp"), [("embed", "fsdp")]
    transform = local_sgd(mesh)

    def begin():
        plain = nnx.Param(jnp.asarray(KERNEL), out_sharding=names, eager_sharding=False)
        kernel = plain.from_metadata(plain[...], plain.get_metadata() | {"sharding_names": names})
        model = nnx.Dict(kernel=kernel)
        return nnx.Dict(model=model, optimizer=nnx.Optimizer(model, transform, wrt=nnx.Param))

    def sharding_of(variable):
        spec = nn.logical_to_mesh_axes(variable.get_metadata().get("out_sharding", ()), rules)
        return variable.replace(jax.NamedSharding(mesh, spec))

    def step(graph, state, data):
        both = nnx.merge(graph, state)
        loss, gradient = nnx.value_and_grad(lambda m: loss_of(m.kernel[...], data))(both.model)
        both.optimizer.update(both.model, gradient)
        return nnx.state(both), loss

    graph, shapes = nnx.split(nnx.eval_shape(begin))
    shardings = jax.tree.map(sharding_of, shapes, is_leaf=lambda x: isinstance(x, nnx.Variable))
    init = jax.jit(lambda: nnx.state(begin()), out_shardings=shardings)
    step = jax.jit(
        gossamer.per_node(functools.partial(step, graph), mesh, batch="data", mean_every=None),
        in_shardings=(shardings, jax.NamedSharding(mesh, jax.P(("learner", "fsdp")))),
        out_shardings=(shardings, None),
        donate_argnums=0,
    )
    losses, state = [], init()
    with jax.set_mesh(mesh):
        assert_sends_little(step, state, BATCHES[0], mesh=mesh)
    for batch in BATCHES:
        # Every step resumes from a checkpoint of plain dictionaries.
        saved, state = jax.device_get(nnx.to_pure_dict(state)), init()
        nnx.replace_by_pure_dict(state, saved)
        with jax.set_mesh(mesh):
            state, loss = step(jax.device_put(state, shardings), batch)
        losses.append(float(loss))
    assert_losses_of_a_loop(losses)


@pytest.mark.release
def test_named_arrays_with_weights_in_a_shard_map(monkeypatch):
    """As in Levanter, which also shards the state inside the step and passes on its objective."""
    monkeypatch.setitem(sys.modules, "haliax", named_arrays)
    mesh, examples = make_mesh(NODES, 2), ("learner", "fsdp")
    mapping = {"embed": "fsdp", "learner": "learner"}
    shardings = functools.partial(named_arrays.shardings, mesh=mesh, mapping=mapping)
    transform = local_sgd(mesh)

    def begin():
        weights = {
            "kernel": named_arrays.NamedArray(jnp.asarray(KERNEL), ("embed", "layer", "mlp"))
        }
        return weights, transform.init(weights)

    @jax.shard_map(mesh=mesh, in_specs=(jax.P(), jax.P(examples)), out_specs=jax.P(examples))
    def loss_of_device(kernel, rows):
        return loss_of(kernel, rows)[None]

    def step(state, batch):
        def objective(weights):
            return loss_of_device(weights["kernel"].array, batch).mean()

        weights, opt_state = state
        loss, gradient = jax.value_and_grad(objective)(weights)
        updates, opt_state = transform.update(gradient, opt_state, weights, objective=objective)
        state = optax.apply_updates(weights, updates), opt_state
        return jax.lax.with_sharding_constraint(state, shardings(state)), loss

    step = gossamer.per_node(step, mesh, batch="batch", mean_every=None, local_batch=True)
    with jax.set_mesh(mesh):
        placed = shardings(jax.eval_shape(begin))
        state = jax.jit(begin, out_shardings=placed)()
        step = jax.jit(step, out_shardings=(placed, None))
        assert_sends_little(step, state, BATCHES[0], mesh=mesh)
        losses = []
        for batch in BATCHES:
            # Every step resumes from a checkpoint, whose arrays are placed by their names.
            state, loss = step(jax.device_put(jax.device_get(state), placed), batch)
            losses.append(float(loss))
    assert_losses_of_a_loop(losses)


@pytest.mark.release
def test_a_module_that_sums_gradients_and_an_update_under_a_condition():
    """As in tunix, which changes its modules in place and binds them to the step."""
    mesh = make_mesh(NODES, 2)
    kernel = jax.device_put(KERNEL, jax.NamedSharding(mesh, jax.P("fsdp")))
    model = nnx.Dict(kernel=nnx.Param(kernel))
    optimizer = nnx.Optimizer(model, local_sgd(mesh), wrt=nnx.Param)
    sums = nnx.Dict(grads=nnx.Variable(jnp.zeros((NODES, *KERNEL.shape))))
    sums.number = nnx.Variable(jnp.zeros(()))

    def update(model, optimizer, sums):
        mean = sums.grads[...] / sums.number[...]
        optimizer.update(model, jax.tree.map(lambda _: mean, nnx.state(model)))
        sums.grads.set_value(jnp.zeros_like(mean))
        sums.number.set_value(jnp.zeros(()))

    def step(model, optimizer, sums, inputs, is_due):
        loss, gradient = jax.value_and_grad(loss_of)(model.kernel[...], inputs)
        sums.grads.set_value(sums.grads[...] + gradient)
        sums.number.set_value(sums.number[...] + 1)
        nnx.cond(is_due, update, lambda *_: None, model, optimizer, sums)
        return loss

    step = gossamer.per_node(step, mesh, batch="inputs", accumulators="grads", mean_every=None)
    step = nnx.jit(step, donate_argnames=("optimizer", "sums"))
    bound = nnx.cached_partial(step, model, optimizer, sums)
    losses = [float(bound(x, is_due=jnp.array(i % 2 == 1))) for i, x in enumerate(BATCHES)]
    assert_losses_of_a_loop(losses, microbatches=2)
    assert_sends_little(step, model, optimizer, sums, BATCHES[0], jnp.array(True), mesh=mesh)


@pytest.mark.slow
def test_named_arrays_that_were_saved_as_any_tree_are_restored(monkeypatch):
    """Release 0.6.0 did not know haliax, and put the axis of nodes inside its arrays."""
    mesh = make_mesh(NODES, 1)
    weights = {"kernel": named_arrays.NamedArray(jnp.asarray(KERNEL), ("embed", "layer", "mlp"))}
    saved = jax.tree.map(lambda x: x + 1, local_sgd(mesh).init(weights))
    later_fields = {"node_skips": None, "node_fingerprint": None}  # which that release lacked
    saved = saved._replace(**later_fields)
    monkeypatch.setitem(sys.modules, "haliax", named_arrays)
    template = local_sgd(mesh).init(weights)
    restored = gossamer.from_checkpoint(saved, template)._replace(**later_fields)
    assert jax.tree.structure(restored) != jax.tree.structure(saved)
    np.testing.assert_equal(*(jax.tree.leaves(jax.device_get(x)) for x in (restored, saved)))
