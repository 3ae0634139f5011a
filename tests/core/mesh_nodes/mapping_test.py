"""Nodes that share devices train, resume and are reported as nodes with devices of their own."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

NODES = 8
OPTIMIZERS = {
    "sparse": lambda: gossamer.sparse_adamw(0.01, rate=4),
    "dense": lambda: gossamer.sparse_adamw(0.01, rate=1),
    "gossip": lambda: gossamer.dpsgd(optax.sgd(0.1), gossamer.topology.ring(NODES)),
    "local": lambda: gossamer.local_steps(optax.sgd(0.1), 3),
    "diloco": lambda: gossamer.diloco(0.01, sync_every=3),
    "low_rank": lambda: gossamer.low_rank_adamw(0.01),
    "accumulated": lambda: optax.MultiSteps(gossamer.sparse_adamw(0.01, rate=4), 2),
}
RANDOM = np.random.default_rng(0)
BATCH = RANDOM.normal(size=(16, 6, 8)).astype("f4"), RANDOM.normal(size=(16, 6, 40)).astype("f4")
MODEL = nn.Sequential([nn.Conv(32, (3,)), nn.tanh, nn.Dense(40)])


def make_mesh(*shape, kind=jax.sharding.AxisType.Auto):
    devices = np.reshape(jax.devices()[: np.prod(shape)], shape)
    return jax.sharding.Mesh(devices, ("data", "fsdp")[: len(shape)], (kind,) * len(shape))


def loss(params, batch):
    return jnp.mean((MODEL.apply(params, batch[0]) - batch[1]) ** 2)


def build(name, mesh, num_nodes=NODES, loss=loss, **options):
    """Returns a jitted step, and its first arguments."""
    optimizer = gossamer.across_nodes(OPTIMIZERS[name](), mesh, num_nodes=num_nodes)

    def step(params, state, batch):
        value, gradients = jax.value_and_grad(loss)(params, batch)
        updates, state = optimizer.update(gradients, state, params)
        return optax.apply_updates(params, updates), state, value

    params = jax.jit(MODEL.init)(jax.random.key(0), BATCH[0])
    params = jax.device_put(params, jax.NamedSharding(mesh, jax.P()))
    batch = jax.device_put(BATCH, jax.NamedSharding(mesh, jax.P("data")))
    step = jax.jit(gossamer.per_node(step, mesh, batch="batch", **options))
    return step, params, optimizer.init(params), batch


def train(step, params, state, batch, num_steps=4):
    losses = []
    for _ in range(num_steps):
        params, state, value = jax.block_until_ready(step(params, state, batch))
        losses.append(value)
    return params, state, losses


def summarize(params, state, losses):
    return jax.device_get((params, gossamer.mean_model(params, state), losses))


def assert_close(found, expected):
    # Sums over the nodes run in another order, which Adam's division by small moments and DiLoCo's
    # 4-bit messages amplify. The tolerance is a hundredth of a single step.
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-4), found, expected)


@pytest.mark.sampled(0, 3)
@pytest.mark.parametrize("num_devices", [1, 2])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_each_optimizer_trains_as_on_separate_devices(name, num_devices):
    expected = summarize(*train(*build(name, make_mesh(NODES), None)))
    assert_close(summarize(*train(*build(name, make_mesh(num_devices)))), expected)


@pytest.mark.release
@pytest.mark.parametrize("shape", [(1, 1), (2, 1)])
@pytest.mark.parametrize("name", ["sparse", "diloco"])
@pytest.mark.parametrize("kind", [jax.sharding.AxisType.Auto, jax.sharding.AxisType.Explicit])
def test_a_mesh_may_keep_its_inner_axes_at_size_one(shape, name, kind):
    def run(mesh):
        with jax.set_mesh(mesh):
            return summarize(*train(*build(name, mesh, 4)))

    assert_close(run(make_mesh(*shape, kind=kind)), run(make_mesh(4, 1, kind=kind)))


@pytest.mark.release
@pytest.mark.parametrize("num_devices", [1, 2])
@pytest.mark.parametrize("option", ["local_batch", "local_metrics"])
def test_local_modes_see_one_nodes_examples(option, num_devices):
    def spread(params, batch):
        return loss(params, batch) + jnp.std(MODEL.apply(params, batch[0]))

    def run(mesh):
        return summarize(*train(*build("local", mesh, loss=spread, **{option: True})))

    assert_close(run(make_mesh(num_devices)), run(make_mesh(NODES)))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "num_devices"), [("sparse", 1), ("gossip", 2), ("diloco", 1)])
def test_the_traffic_is_that_of_separate_nodes(name, num_devices):
    def measure(mesh):
        return gossamer.measure_traffic(*build(name, mesh), mesh=mesh)

    found, expected = measure(make_mesh(num_devices)), measure(make_mesh(NODES))
    assert found.num_bytes == expected.num_bytes > 0
    assert str(found) == str(expected)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [jax.sharding.AxisType.Auto, jax.sharding.AxisType.Explicit])
def test_the_traffic_of_a_step_that_names_its_mesh(kind):
    def measure(mesh):
        def constrained(params, batch):
            if mesh.explicit_axes:
                return loss(params, jax.reshard(batch, jax.P("data")))
            by_rows = jax.NamedSharding(mesh, jax.P("data"))
            return loss(params, jax.lax.with_sharding_constraint(batch, by_rows))

        with jax.set_mesh(mesh):
            step, *arguments = build("sparse", mesh, loss=constrained)
            shardings = jax.tree.map(lambda x: x.sharding, tuple(arguments))
            step = jax.jit(step, in_shardings=shardings)
            return gossamer.measure_traffic(step, *arguments, mesh=mesh).num_bytes

    assert measure(make_mesh(1, kind=kind)) == measure(make_mesh(NODES, kind=kind))


@pytest.mark.slow
def test_a_checkpoint_resumes_on_other_devices(tmp_path):
    import orbax.checkpoint as ocp

    step, params, state, batch = build("local", make_mesh(1))
    params, state, _ = train(step, params, state, batch, 2)  # in the middle of a round
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(tmp_path / "2", (params, state))
    expected = summarize(*train(step, params, state, batch))

    step, *template, batch = build("local", make_mesh(4))
    restored = gossamer.from_checkpoint(tmp_path / "2", tuple(template))
    assert_close(summarize(*train(step, *restored, batch)), expected)


@pytest.mark.slow
def test_the_warning_names_the_stalled_node(caplog):
    mesh = make_mesh(1)
    step, params, state, (x, y) = build("sparse", mesh, warn_if_stalled=True)
    _, state, _ = train(step, params, state, (x.at[10].set(np.nan), y), 20)
    assert gossamer.count_skipped(state).tolist() == [0, 0, 0, 0, 0, 20, 0, 0]
    assert "node 5 has skipped 20" in caplog.text


@pytest.mark.parametrize("num_nodes", [0, 2, 6])
def test_nodes_that_the_mesh_cannot_share_are_refused(num_nodes):
    with pytest.raises(ValueError, match=r"`num_nodes` must be .* multiple .* math.gcd"):
        gossamer.across_nodes(OPTIMIZERS["sparse"](), make_mesh(4), num_nodes=num_nodes)


def test_nodes_of_several_devices_cannot_share_them():
    with pytest.raises(ValueError, match=r"share devices only .* \('fsdp',\) the size 1"):
        gossamer.across_nodes(OPTIMIZERS["sparse"](), make_mesh(2, 2), num_nodes=4)


@pytest.mark.release
@pytest.mark.parametrize("num_devices", [1, 2])
def test_nodes_draw_their_own_noise_inside_a_shard_map_of_the_step(num_devices):
    mesh = make_mesh(num_devices)

    def noisy(params, batch):
        @jax.shard_map(mesh=mesh, in_specs=jax.P("data"), out_specs=jax.P("data"))
        def add_noise(x):
            return x + jax.random.normal(jax.random.fold_in(jax.random.key(0), x.size), x.shape)

        return loss(params, (add_noise(batch[0]), batch[1]))

    step, params, state, batch = build("local", mesh, loss=noisy, local_batch=True)
    equal_rows = jax.tree.map(lambda x: jnp.broadcast_to(x[:1], x.shape), batch)
    _, state, _ = train(step, params, state, equal_rows, 5)
    offsets = np.asarray(jax.tree.leaves(state.node_offsets)[0])
    assert len(np.unique(offsets, axis=0)) == NODES
