"""With `local_batch`, a step trains as a loop over the nodes does, and sends nothing itself."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.experimental import pallas

import gossamer
from gossamer.core.mesh_nodes.exchange import SCOPE

from ..programs import make_mesh

pytestmark = pytest.mark.slow

WIDTH, EXPERTS, BATCH = 8, 4, 32
draw = np.random.default_rng(0).normal
SHAPES = {"in": (WIDTH, WIDTH), "router": (WIDTH, EXPERTS), "experts": (EXPERTS, WIDTH, WIDTH)}
WEIGHTS = {name: draw(0, 0.5, shape).astype("f4") for name, shape in SHAPES.items()}
BATCHES = draw(size=(2, BATCH, WIDTH)).astype("f4")
EXAMPLES = jax.P(("learner", "fsdp"))


def route(weights, rows):
    shares = jax.nn.softmax(rows @ weights["router"])
    return shares, shares.argmax(-1)


def sorted_experts(weights, rows):
    shares, choice = route(weights, rows)
    order, sizes = jnp.argsort(choice), jnp.bincount(choice, length=EXPERTS)
    outputs = jax.lax.ragged_dot(rows[order], weights["experts"], sizes)
    return outputs[jnp.argsort(order)] * shares.max(-1, keepdims=True)


def experts_with_slots(weights, rows):
    shares, choice = route(weights, rows)
    chosen = jax.nn.one_hot(choice, EXPERTS, dtype=int)
    slots = jax.nn.one_hot(chosen.cumsum(0) * chosen - 1, len(rows) // EXPERTS)
    outputs = jnp.einsum("tes,td->esd", slots, rows) @ weights["experts"]
    return jnp.einsum("tes,esd->td", slots * shares[..., None], outputs)


def balanced_layers(weights, rows):
    def layer(rows, matrix):
        shares, choice = route(weights, rows)
        imbalance = shares.mean(0) @ jax.nn.one_hot(choice, EXPERTS).mean(0)
        return jnp.tanh(rows @ matrix), imbalance

    rows, imbalances = jax.lax.scan(layer, rows, weights["experts"])
    return rows + imbalances.sum()


def contrastive(weights, rows):
    chances = jax.nn.log_softmax(rows @ jnp.tanh(rows @ weights["experts"][0]).T)
    return chances[jnp.arange(len(rows)), jnp.arange(len(rows))]


def chunks_of_tokens(weights, rows):
    def add(total, chunk):
        return total + jax.nn.logsumexp(chunk @ weights["router"], -1).sum(), None

    total, _ = jax.lax.scan(jax.checkpoint(add), 0.0, rows.reshape(4, -1, WIDTH))
    return rows + total / len(rows)


def pooled(weights, rows):
    return jnp.tanh(rows.sum(0, keepdims=True) @ weights["experts"][0] / 8)


def lookup(weights, rows):
    table = jax.lax.with_sharding_constraint(weights["in"], jax.P("fsdp"))
    return jax.lax.with_sharding_constraint(table[rows.argmax(-1)] * rows, EXAMPLES)


def in_map(layer, rows_spec=EXAMPLES, **options):
    specs = {"in_specs": (jax.P(), rows_spec), "out_specs": rows_spec}
    return lambda weights, rows: jax.shard_map(layer, **specs, **options)(weights, rows)


def dense(weights, rows):
    return jnp.tanh(rows @ weights["experts"][0])


def by_position(weights, rows):
    return dense(weights, rows) + 2 * jax.lax.axis_index("fsdp")


def collectives(weights, rows):
    """Shards of a node's part meet each other, and no others."""
    centered = rows - jax.lax.pmean(rows.mean(0, keepdims=True), ("learner", "fsdp"))
    neighbors = jax.lax.all_gather(centered, "fsdp").max(0)
    position = jax.lax.axis_index("learner") + 2 * jax.lax.axis_index("fsdp")
    return dense(weights, neighbors) * (1 + position)


def scanned_kernel(weights, rows):
    def double(source, target):
        target[...] = 2 * source[...]

    @jax.custom_jvp
    def kernel(x):
        return pallas.pallas_call(double, jax.ShapeDtypeStruct(x.shape, x.dtype), interpret=True)(x)

    kernel.defjvps(lambda tangent, *_: 2 * tangent)

    @jax.shard_map(in_specs=(jax.P(), EXAMPLES), out_specs=EXAMPLES, check_vma=False)
    def attend(gains, rows):  # of which JAX takes the first line out of the scan
        gains = jnp.cos(gains)
        return kernel(rows) * gains

    def layer(rows, matrix):
        return jnp.tanh(attend(jnp.ones((1, WIDTH)), rows @ matrix)), None

    return jax.lax.scan(layer, rows, weights["experts"])[0]


LAYERS = {
    "sorted_experts": sorted_experts,
    "map_of_collectives": in_map(collectives),
    "map_of_experts": in_map(sorted_experts, check_vma=False),
    "map_inside_a_node": in_map(dense, jax.P("fsdp")),
    "map_unchecked": in_map(dense, jax.P("fsdp"), check_vma=False),
    "map_of_one_axis": in_map(dense, jax.P("learner"), axis_names={"learner"}),
    "map_of_an_inner_axis": in_map(by_position, jax.P("fsdp"), axis_names={"fsdp"}),
    "map_slow_axis_last": in_map(collectives, jax.P(("fsdp", "learner"))),
    **{x.__name__: x for x in (experts_with_slots, balanced_layers, contrastive, scanned_kernel)},
    **{x.__name__: x for x in (chunks_of_tokens, pooled, lookup)},
}


def loss_of(layer):
    return lambda weights, rows: jnp.sin(layer(weights, rows @ weights["in"])).mean()


def train(loss, inner, mesh, **options):
    """The mean model and the losses of two steps, and the report."""
    optimizer = gossamer.across_nodes(inner, mesh)

    def step(weights, state, rows):
        value, gradient = jax.value_and_grad(loss)(weights, rows)
        updates, state = optimizer.update(gradient, state, weights, value=value)
        return optax.apply_updates(weights, updates), state, value

    step = gossamer.per_node(step, mesh, batch="rows", mean_every=None, **options)
    with jax.set_mesh(mesh):
        weights, batches = jax.device_put((WEIGHTS, BATCHES), (jax.P(), jax.P(None, *EXAMPLES)))

        @jax.jit
        def two_steps(weights, state, batches):
            def advance(carry, rows):
                *carry, value = step(*carry, rows)
                return carry, value

            return jax.lax.scan(advance, [weights, state], batches)

        arguments = weights, optimizer.init(weights), batches
        traffic = gossamer.measure_traffic(two_steps, *arguments, mesh=mesh)
        (weights, state), losses = two_steps(*arguments)
        return jax.device_get((gossamer.mean_model(weights, state), losses)), traffic


def train_by_loop(loss, mesh, shares_gradients):
    """What `train` must give for SGD, with each node's part as a whole batch on the same mesh."""
    nodes, losses = [WEIGHTS] * mesh.shape["learner"], []
    mean = functools.partial(jax.tree.map, lambda *arrays: np.mean(arrays, axis=0))
    gradient_of = jax.jit(jax.value_and_grad(loss))
    for batch in BATCHES:
        with jax.set_mesh(mesh):
            parts = jax.device_put(np.split(batch, len(nodes)), EXAMPLES)
            values, gradients = zip(*jax.device_get([*map(gradient_of, nodes, parts)]), strict=True)
        gradients = [mean(*gradients)] * len(nodes) if shares_gradients else gradients
        nodes = [jax.tree.map(np.subtract, *pair) for pair in zip(nodes, gradients, strict=True)]
        losses.append(np.mean(values))
    return mean(*nodes), np.array(losses)


LOCAL_STEPS = gossamer.local_steps(optax.sgd(1.0), 100)


def sent_outside_the_optimizer(traffic):
    return max((x.payload for x in traffic.messages if SCOPE not in x.source), default=0)


@pytest.mark.slow
@pytest.mark.sampled(0, 1, 2, 6)
@pytest.mark.parametrize("name", LAYERS)
def test_local_steps_are_those_of_a_loop_over_the_nodes(name):
    loss, mesh = loss_of(LAYERS[name]), make_mesh(2, 2)
    found, traffic = train(loss, LOCAL_STEPS, mesh, local_batch=True)
    chex.assert_trees_all_close(found, train_by_loop(loss, mesh, False), atol=2e-5)
    assert sent_outside_the_optimizer(traffic) <= 8  # the loss


@pytest.mark.release
@pytest.mark.parametrize("name", LAYERS)
def test_lean_steps_are_those_of_the_loop_too(name):
    loss, mesh = loss_of(LAYERS[name]), make_mesh(2, 2)
    lean = gossamer.local_steps(optax.sgd(1.0), 100, lean=True)
    found, traffic = train(loss, lean, mesh, local_batch=True)
    chex.assert_trees_all_close(found, train_by_loop(loss, mesh, False), atol=2e-5)
    assert sent_outside_the_optimizer(traffic) <= 8


@pytest.mark.release
@pytest.mark.parametrize("name", ["lookup", "sorted_experts", "map_of_collectives", "contrastive"])
@pytest.mark.parametrize("options", [{"dense": True}, {"rate": 1}], ids=["sent_whole", "rate_1"])
def test_a_compressor_gets_the_gradients_of_the_loop(name, options):
    loss, mesh = loss_of(LAYERS[name]), make_mesh(2, 2)
    found, traffic = train(loss, gossamer.sparse_sgd(1.0, **options), mesh, local_batch=True)
    chex.assert_trees_all_close(found, train_by_loop(loss, mesh, True), atol=2e-5)
    if "dense" in options:
        assert sent_outside_the_optimizer(traffic) <= 8


@pytest.mark.release
@pytest.mark.parametrize("name", ["map_of_collectives", "balanced_layers"])
def test_on_explicit_axes(name):
    loss, mesh = loss_of(LAYERS[name]), make_mesh(2, 2, kind="Explicit")
    found, traffic = train(loss, LOCAL_STEPS, mesh, local_batch=True)
    chex.assert_trees_all_close(found, train_by_loop(loss, mesh, False), atol=2e-5)
    assert sent_outside_the_optimizer(traffic) <= 8


@pytest.mark.release
def test_with_local_metrics_nothing_is_sent_between_exchanges():
    loss = loss_of(balanced_layers)
    mesh = make_mesh(2, 1)
    optimizer = gossamer.across_nodes(LOCAL_STEPS, mesh)

    def step(weights, state, rows):
        value, gradient = jax.value_and_grad(loss)(weights, rows)
        updates, state = optimizer.update(gradient, state, weights)
        return optax.apply_updates(weights, updates), state, value, (rows > 0).sum()

    options = {"mean_every": None, "local_metrics": True, "local_batch": True}
    step = jax.jit(gossamer.per_node(step, mesh, batch="rows", **options))
    traffic = gossamer.measure_traffic(
        step, WEIGHTS, optimizer.init(WEIGHTS), BATCHES[0], mesh=mesh
    )
    assert {round(message.times, 6) for message in traffic.messages} == {0.01}
    assert "see a node's part" in str(traffic)


@pytest.mark.release
@pytest.mark.parametrize("name", ["sorted_experts", "map_of_collectives", "map_of_experts"])
def test_a_step_that_no_rule_covers_takes_this_meaning_with_one_warning(name):
    loss, mesh = loss_of(LAYERS[name]), make_mesh(2, 2)
    with pytest.warns(UserWarning, match="Pass `local_batch=True`") as caught:
        found, traffic = train(loss, LOCAL_STEPS, mesh)
    assert len(caught) == 1
    chex.assert_trees_all_close(found, train_by_loop(loss, mesh, False), atol=2e-5)
    assert sent_outside_the_optimizer(traffic) <= 8


@pytest.mark.release
def test_a_kernel_in_scanned_layers_needs_no_other_meaning():
    loss, mesh = loss_of(scanned_kernel), make_mesh(2, 2)
    found, traffic = train(loss, LOCAL_STEPS, mesh)
    chex.assert_trees_all_close(found, train_by_loop(loss, mesh, False), atol=2e-5)
    assert sent_outside_the_optimizer(traffic) <= 8


@pytest.mark.release
def test_all_nodes_skip_an_update_by_the_loss_of_the_whole_batch():
    mesh = make_mesh(2, 1)
    optimizer = gossamer.across_nodes(gossamer.sparse_adamw(0.1, dense=True), mesh)

    def step(weights, state, rows):
        value, gradient = jax.value_and_grad(loss_of(dense))(weights, rows)
        updates, new_state = optimizer.update(gradient, state, weights)
        new = optax.apply_updates(weights, updates), new_state
        return optax.tree.where(jnp.isfinite(value), new, (weights, state))

    step = jax.jit(gossamer.per_node(step, mesh, batch="rows", local_batch=True))
    spoiled = np.concatenate([BATCHES[0, :-1], np.full((1, WIDTH), np.nan, "f4")])
    weights, state = step(WEIGHTS, optimizer.init(WEIGHTS), spoiled)
    chex.assert_trees_all_equal(jax.device_get(weights), WEIGHTS)
    assert step(weights, state, BATCHES[0])[1].node_steps == 1
