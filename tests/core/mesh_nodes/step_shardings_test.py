"""The update follows the shardings of the step, however the state was created."""

import math

import chex
import jax
import jax.numpy as jnp
import optax
import pytest
from flax import nnx

import gossamer
from gossamer.core.mesh_nodes import step_shardings

from ...arrays import draw
from .programs import make_mesh

# Sharded along the shorter side, which the update would not choose by itself.
SHAPES = {"up": (4, 32, 128), "down": (4, 128, 32)}
SPECS = {"up": jax.P(None, "fsdp"), "down": jax.P(None, None, "fsdp")}
DEVICES_OF_A_NODE = 4
SHARD_BYTES = 4 * sum(map(math.prod, SHAPES.values())) / DEVICES_OF_A_NODE
OPTIMIZERS = {
    "diloco": gossamer.diloco(1e-2, sync_every=2),
    "sparse_adamw": gossamer.sparse_adamw(1e-2, rate=8),
    "gossip": gossamer.dpsgd(optax.adamw(1e-2), gossamer.topology.ring(2), order="awc"),
}


def loss(params, rows):
    """Elementwise, so that only the update needs all-to-alls."""
    scales = rows[:, None, None, None]
    return sum(jnp.mean(jnp.sin(scales * x[None]) ** 2) for x in jax.tree.leaves(params))


class Program:
    """A training script without annotations."""

    def __init__(self, name):
        self.mesh = make_mesh(2, DEVICES_OF_A_NODE)
        self.tx = gossamer.across_nodes(OPTIMIZERS[name], self.mesh)
        placements = {name: jax.NamedSharding(self.mesh, x) for name, x in SPECS.items()}
        self.params = jax.device_put({x: draw(*SHAPES[x]) for x in SHAPES}, placements)
        self.rows = jax.device_put(draw(8), jax.NamedSharding(self.mesh, jax.P("learner")))
        # By another optimizer, so that this one has never seen the weights outside `jax.jit`.
        state = gossamer.across_nodes(OPTIMIZERS[name], self.mesh).init(self.params)
        self.shardings = jax.tree.map(lambda x: x.sharding, (self.params, state))

    def init(self, way):
        if way == "eager":
            return self.tx.init(self.params)
        if way == "before sharding":
            state = self.tx.init(jax.device_get(self.params))
            return jax.device_put(state, self.shardings[1])
        return jax.jit(self.tx.init, out_shardings=self.shardings[1])(self.params)

    def jit_step(self, **options):
        def step(params, state, rows):
            updates, state = self.tx.update(jax.grad(loss)(params, rows), state, params)
            return optax.apply_updates(params, updates), state

        on_nodes = gossamer.per_node(step, self.mesh, batch="rows")
        return jax.jit(on_nodes, out_shardings=self.shardings, **options)

    def count_moved_bytes(self, step, *arguments):
        """Counts what a device sends inside its node in a step, apart from all-reduces."""
        report = gossamer.measure_traffic(step, *arguments, mesh=self.mesh, axis_name="fsdp")
        moves = [x for x in report.messages if x.kind != "all-reduce"]
        return sum(x.sent * x.times for x in moves) / 2  # An index of "fsdp" has two devices.


def count_needed_bytes(name):
    """Muon sends a device's shards to the other devices, and gets them back."""
    return 2 * SHARD_BYTES * (1 - 1 / DEVICES_OF_A_NODE) if name == "diloco" else 0


@pytest.mark.sampled(0, 1, always=["diloco-jit"])
@pytest.mark.parametrize("way", ["eager", "jit", "before sharding", "abstract"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_only_muon_moves_the_weights(name, way):
    program = Program(name)
    if way == "abstract":  # as when compiling ahead of time
        step = program.jit_step(in_shardings=(*program.shardings, None))
        params = {x: jax.ShapeDtypeStruct(shape, jnp.float32) for x, shape in SHAPES.items()}
        state = jax.eval_shape(program.tx.init, params)
    else:
        step, params, state = program.jit_step(), program.params, program.init(way)
    moved = program.count_moved_bytes(step, params, state, program.rows)
    assert moved == pytest.approx(count_needed_bytes(name), abs=0.02 * SHARD_BYTES)


@pytest.mark.slow
def test_only_muon_moves_the_weights_of_an_nnx_module():
    program = Program("diloco")
    model = nnx.Dict({name: nnx.Param(x) for name, x in program.params.items()})
    optimizer = nnx.jit(lambda model: nnx.Optimizer(model, program.tx, wrt=nnx.Param))(model)

    def step(model, optimizer, rows):
        optimizer.update(model, nnx.grad(loss)(model, rows))

    step = nnx.jit(gossamer.per_node(step, program.mesh, batch="rows"))
    moved = program.count_moved_bytes(step, model, optimizer, program.rows)
    assert moved == pytest.approx(count_needed_bytes("diloco"), rel=0.02)


@pytest.mark.release
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_run_resumes_bit_for_bit_in_a_state_that_is_created_another_way(name):
    def train(step, carry, rows):
        for _ in range(3):
            carry = jax.block_until_ready(step(*carry, rows))
        return carry

    first, second = Program(name), Program(name)
    step = first.jit_step()
    saved = train(step, (first.params, first.init("eager")), first.rows)
    template = second.params, second.init("jit")
    restored = jax.tree.structure(template).unflatten(jax.tree.leaves(saved))
    resumed = train(second.jit_step(), restored, second.rows)
    chex.assert_trees_all_equal(resumed, train(step, saved, first.rows))


@pytest.mark.parametrize(
    ("of_step", "at_init", "expected"),
    [
        ([], jax.P("fsdp"), jax.P("fsdp")),
        ([jax.P(), jax.P("fsdp")], None, jax.P("fsdp")),
        ([jax.P("fsdp"), jax.P()], jax.P(), jax.P()),
        ([jax.P()], jax.P("fsdp"), jax.P()),
        ([jax.P()], None, None),
    ],
    ids=["in a scan", "a replicated copy", "a sharded copy", "gathered later", "replicated"],
)
def test_the_choice_among_a_steps_arguments(of_step, at_init, expected):
    assert step_shardings.choose(of_step, at_init) == expected
