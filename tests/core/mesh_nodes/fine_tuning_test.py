"""One step with a frozen bfloat16 base, LoRA, clipping, accumulation, a guard, EMA and FSDP."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

from .programs import make_mesh

WIDTH, RANK, ROUND = 512, 8, 14
DRAW = np.random.default_rng(0).normal
BASE = DRAW(0, WIDTH**-0.5, (WIDTH, WIDTH)).astype(jnp.bfloat16)
ADAPTERS = {name: DRAW(0, 0.05, (WIDTH, RANK)).astype("f4") for name in ("down", "up")}
BATCHES = DRAW(size=(2 * 3 * ROUND + 1, 2, 16, WIDTH)).astype("f4")  # [steps, nodes, ...]
BATCHES[5, 1, 0, 0] = np.nan
FROZEN = {"base": True, "down": False, "up": False}
CLIP, ADAM = optax.clip_by_global_norm(0.02), {"learning_rate": 1e-3, "eps": 1e-3}


def loss(params, rows):
    outputs = rows @ params["base"] + rows @ params["down"] @ params["up"].T
    return jnp.mean((jnp.tanh(outputs) - rows) ** 2)


def prepare(optimizer, mesh, on_nodes=True, **options):
    tx = optax.selective_transform(optax.chain(CLIP, optimizer), freeze_mask=FROZEN)
    tx = optax.MultiSteps(tx, 2)
    tx = gossamer.across_nodes(tx, mesh) if on_nodes else tx

    def step(params, state, average, rows):
        value, gradient = jax.value_and_grad(loss)(params, rows)
        updates, new_state = tx.update(gradient, state, params)
        new = optax.apply_updates(params, updates)
        new = new, new_state, optax.incremental_update(new, average, 0.125)
        return optax.tree.where(jnp.isfinite(value), new, (params, state, average))

    params = jax.device_put(ADAPTERS | {"base": BASE}, jax.NamedSharding(mesh, jax.P("fsdp")))
    step = gossamer.per_node(step, mesh, batch="rows", **options) if on_nodes else step
    return jax.jit(step), (params, tx.init(params), params)


def by_loop(optimizer, period):
    """Returns the nodes' mean adapters, and the average of that mean at every `period`-th step."""
    gradient_of = jax.jit(jax.grad(lambda adapters, rows: loss(adapters | {"base": BASE}, rows)))
    optimizer = optax.chain(CLIP, optimizer)
    exchange = gossamer.parallelize(optimizer.update, 2, engine="vmap")
    own, state = jax.device_get(gossamer.replicate((ADAPTERS, optimizer.init(ADAPTERS)), 2))
    common, average, gradients = ADAPTERS, ADAPTERS, []
    for number, batch in enumerate((x for x in BATCHES if np.isfinite(x).all()), 1):
        of_nodes = [
            gradient_of({k: x[node] for k, x in own.items()}, batch[node]) for node in (0, 1)
        ]
        gradients.append(jax.tree.map(lambda *x: np.stack(x), *of_nodes))
        if number % 2 == 0:
            mean = jax.tree.map(lambda a, b: (a + b) / 2, *gradients[-2:])
            updates, state = exchange(mean, state, own)
            own = jax.tree.map(np.add, own, updates)
        if number % period == 0:
            common = {name: x.mean(axis=0) for name, x in own.items()}
        average = optax.incremental_update(common, average, 0.125)
    return common, average


def by_shards(optimizer):
    """Runs an optimizer whose compressor sees each half of an array alone, as two devices do."""

    def reduce(arrays, rates, *others):
        halves = [half for x in arrays for half in jnp.split(x, 2)]
        *found, memory = clt_k.reduce(halves, rates * 2, *others)
        joined = ([jnp.concatenate(each[i : i + 2]) for i in (0, 2)] for each in found)
        return gossamer.core.gradient_compression.error_feedback.Reduced(*joined, memory)

    clt_k = gossamer.core.gradient_compression.clt_k()
    return optimizer(compressor=clt_k._replace(reduce=reduce))


def sparse(**options):
    return gossamer.sparse_adamw(**ADAM, rate=16, **options)


GOSSIP = gossamer.dpsgd(optax.adamw(**ADAM), gossamer.topology.ring(2), order="awc")
# On nodes; in the loop; the steps between two changes of the common weights; the largest error,
# as a share of what the adapters have learned.
CASES = {
    "diloco": (*[gossamer.diloco(1e-3, bits=32)] * 2, 2 * ROUND, 1e-4),
    # Half of a level of 1/7 stays behind in the nodes, and is in their mean.
    "diloco, 4 bits": (*[gossamer.diloco(1e-3)] * 2, 2 * ROUND, 1 / 14),
    "sparse_adamw": (sparse(), by_shards(sparse), 1, 1e-4),
    "gossip": (GOSSIP, GOSSIP, 1, 1e-4),
}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", CASES)
def test_three_rounds_are_those_of_a_loop_over_the_nodes(name):
    on_nodes, in_loop, period, tolerance = CASES[name]
    step, carry = prepare(on_nodes, make_mesh(2, 2), mean_every=1)
    for batch in BATCHES:
        carry = jax.block_until_ready(step(*carry, batch.reshape(-1, WIDTH)))
    params, _, average = jax.device_get(carry)
    chex.assert_trees_all_equal(params["base"], BASE)
    for found, expected in zip((params, average), by_loop(in_loop, period), strict=True):
        for key, start in ADAPTERS.items():
            learned = np.linalg.norm(expected[key] - start)
            assert np.linalg.norm(found[key] - expected[key]) < tolerance * learned


@pytest.mark.release
def test_diloco_sends_and_stores_in_proportion_to_the_adapters():
    mesh, adapter_bytes = make_mesh(2, 2), sum(x.nbytes for x in ADAPTERS.values())
    rows = jax.device_put(BATCHES[0, 0], jax.NamedSharding(mesh, jax.P(mesh.axis_names)))
    plain_step, plain = prepare(optax.adamw(**ADAM), mesh, on_nodes=False)
    step, carry = prepare(gossamer.diloco(1e-3), mesh)
    unchanged = gossamer.measure_traffic(plain_step, *plain, rows, mesh=mesh).num_bytes
    sent = gossamer.measure_traffic(step, *carry, rows, mesh=mesh)
    assert sent.num_bytes <= min(unchanged, adapter_bytes) / 90
    assert sent.dense_bytes <= unchanged
    # Each node has offsets, momentum and an accumulator; they share the outer momentum.
    assert sum(x.nbytes for x in jax.tree.leaves(carry[1])) < 7.01 * adapter_bytes
