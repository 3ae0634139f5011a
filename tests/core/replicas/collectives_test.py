"""The collectives for CPU processes give what those of JAX give, in fewer rounds."""

import collections
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer.core import learners
from gossamer.core.gossip import gossip, mixing, topology
from gossamer.core.gradient_compression import four_bits, one_bit
from gossamer.core.jax_tools import accelerators
from gossamer.core.replicas import collectives, surroundings


@pytest.fixture
def gloo(monkeypatch):
    """Devices of this process count as processes."""
    monkeypatch.setattr(collectives, "use_gloo", surroundings.have_devices)


@pytest.fixture
def small_link(monkeypatch):
    monkeypatch.setattr(collectives, "ROUND_TRIP_BYTES", 100)


def count_messages(step, *arguments):
    kinds = "all_reduce|all_gather|all_to_all|collective_permute"
    return collections.Counter(re.findall(f"stablehlo.({kinds})", step.lower(*arguments).as_text()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "messages"), [(3, {"all_to_all": 1}), (33, {"all_to_all": 2}), (99, {"all_reduce": 1})]
)
def test_small_sums_take_one_or_two_rounds(size, messages, gloo, small_link):
    x = np.arange(5 * size, dtype=np.float32).reshape(5, -1, 3)
    total = learners.parallelize(lambda x: collectives.psum(x, "learner"), 5, engine="shard_map")
    np.testing.assert_array_equal(total(x), np.broadcast_to(x.sum(0), x.shape))
    assert count_messages(total, x) == messages


@pytest.mark.slow
@pytest.mark.parametrize("sources", [(1, 0), (3, 1, 4, 0, 2)])  # in the second, learner 1 is alone
@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16])
def test_peers_swap_every_bit_by_an_all_reduce(sources, dtype, gloo, small_link):
    x = np.random.default_rng(0).standard_normal((len(sources), 60)).astype(dtype)
    x[0, :3] = np.inf, -0.0, 1e-30
    swap = learners.parallelize(
        lambda x: collectives.receive(x, sources, "learner"), len(x), engine="shard_map"
    )
    assert np.asarray(swap(x)).tobytes() == x[list(sources)].tobytes()
    assert count_messages(swap, x) == {"all_reduce": 1}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("n", "message"), [(2, "all_reduce"), (3, "all_gather"), (4, "all_reduce")]
)
def test_gossip_sends_all_arrays_at_once(n, message, gloo, small_link):
    tree = list(np.random.default_rng(0).standard_normal((3, n, 50), np.float32))

    def pull(tree):
        return mixing.pull(tree, topology.complete(n), jnp.int32(0), "learner")

    on_devices = learners.parallelize(pull, n, engine="shard_map")
    np.testing.assert_allclose(on_devices(tree), learners.parallelize(pull, n)(tree), atol=1e-6)
    assert count_messages(on_devices, tree) == {message: 1}


@pytest.mark.release
@pytest.mark.parametrize(
    ("link", "rounds"),
    [(gossamer.scalecom(100), 3), (gossamer.low_rank(100), 3), (gossip.all_reduce(), 1)],
)
def test_a_step_of_eight_takes_few_rounds(link, rounds, gloo):
    draw = np.random.default_rng(0).standard_normal
    gradients = [draw((8, *shape), np.float32) for shape in [(40, 50), (50, 60), (50,), (60,)]]

    def compress(gradients):
        return link.update(gradients, link.init(gradients))[0]

    step = learners.parallelize(compress, 8, engine="shard_map")
    assert count_messages(step, gradients) == {"all_to_all": rounds}
    for found, expected in zip(
        step(gradients), learners.parallelize(compress, 8)(gradients), strict=True
    ):
        np.testing.assert_allclose(found, expected, atol=1e-5)


@pytest.mark.slow
def test_checked_types_and_single_processes_keep_the_collectives_of_jax(monkeypatch):
    def total(x):
        return collectives.psum(x, "learner")

    x = jnp.ones((8, 3))
    assert count_messages(learners.parallelize(total, 8, engine="shard_map"), x) == {
        "all_reduce": 1
    }
    monkeypatch.setattr(collectives, "use_gloo", surroundings.have_devices)
    mesh = learners.learner_sharding(8).mesh
    checked = jax.shard_map(total, mesh=mesh, in_specs=jax.P("learner"), out_specs=jax.P())
    np.testing.assert_array_equal(jax.jit(checked)(x), [[8, 8, 8]])


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("engine", ["vmap", "shard_map", "pmap"])
@pytest.mark.parametrize("exchange", [four_bits.mean_of_vector, one_bit.mean_of_vector])
def test_a_gpu_keeps_each_received_message(exchange, engine, monkeypatch):
    x = np.random.default_rng(0).standard_normal((4, 512), np.float32)

    def map_rows(function):
        if engine != "shard_map":
            return getattr(jax, engine)(function, axis_name="learner")
        mesh, rows = jax.sharding.Mesh(jax.devices()[: len(x)], ("learner",)), jax.P("learner")
        return jax.jit(jax.shard_map(jax.vmap(function), mesh=mesh, in_specs=rows, out_specs=rows))

    def run_on(platform):
        monkeypatch.setattr(accelerators, "find_platform", lambda: platform)
        mean = map_rows(lambda row: exchange(row, "learner"))
        return mean(x), str(jax.make_jaxpr(mean)(x)).count("optimization_barrier")

    (expected, on_cpu), (results, on_gpu) = run_on("cpu"), run_on("gpu")
    np.testing.assert_allclose(results, expected, atol=1e-6)
    assert (on_cpu, on_gpu) == (0, 2)  # after the all-to-all, and after the all-gather
