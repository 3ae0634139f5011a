"""The update keeps the program's sharding, however the program states it."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.jax_tools import annotations

from .programs import make_mesh

RULES = ("embed", "fsdp"), ("mlp", "fsdp"), ("heads", "fsdp")
# Sharded along the shorter side, which the update would not choose by itself.
SHAPES = {"up": (4, 32, 128), "down": (4, 128, 32)}
PHYSICAL = {"up": (None, "fsdp", None), "down": (None, None, "fsdp")}
LOGICAL = {"up": (None, "embed", "mlp"), "down": (None, "mlp", "embed")}


def loss(params, x):
    def layer(x, w):
        return x + jnp.tanh(x @ w["up"]) @ w["down"], None

    return jnp.mean(jax.lax.scan(layer, x, nn.unbox(params))[0] ** 2)


def count_all_to_all_bytes(optimizer, names, specs=PHYSICAL):
    """Compiles a step for weights with these annotations, or with none."""
    mesh = make_mesh(2, 4)
    tx = gossamer.across_nodes(optimizer, mesh)

    def step(params, state, batch):
        updates, state = tx.update(jax.grad(loss)(params, batch), state, params)
        return optax.apply_updates(params, updates), state

    params = {
        name: jax.device_put(np.ones(shape, "f4"), jax.NamedSharding(mesh, jax.P(*specs[name])))
        for name, shape in SHAPES.items()
    }
    state = tx.init(params)
    placed = jax.tree.map(lambda x: x.sharding if x.ndim > 1 else None, (params, state))
    if names:  # as trainers do, whose `init` is traced and sees no placement
        tx = gossamer.across_nodes(optimizer, mesh)
        params = {name: nn.Partitioned(x, names[name]) for name, x in params.items()}
        state = jax.eval_shape(tx.init, params)
        shardings = jax.tree.leaves(placed, is_leaf=lambda x: x is None)
        shardings = [x for x in shardings if x is not None]
        leaves, structure = jax.tree.flatten((params, state))
        placed = structure.unflatten(shardings.pop(0) if x.ndim > 1 else None for x in leaves)
    rows = jax.NamedSharding(mesh, jax.P(mesh.axis_names))
    on_nodes = gossamer.per_node(step, mesh, batch="batch")
    jitted = jax.jit(on_nodes, in_shardings=(*placed, rows), out_shardings=placed)
    with nn.logical_axis_rules(RULES):
        arguments = params, state, np.ones((8, 32), "f4")
        report = gossamer.measure_traffic(jitted, *arguments, mesh=mesh, axis_name="fsdp")
    return sum(x.sent * x.times for x in report.messages if x.kind == "all-to-all")


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "names"),
    [("diloco", LOGICAL), ("diloco", None), ("sparse_adamw", LOGICAL)],
    ids=["logical", "placed", "sparse"],
)
def test_a_sharding_costs_the_same_however_it_is_stated(name, names):
    optimizer = getattr(gossamer, name)(1e-3)
    assert count_all_to_all_bytes(optimizer, names) == count_all_to_all_bytes(optimizer, PHYSICAL)


@pytest.mark.release
def test_a_rule_that_does_not_divide_its_dimension_is_ignored(monkeypatch):
    monkeypatch.setitem(SHAPES, "up", (3, 32, 128))
    monkeypatch.setitem(SHAPES, "down", (3, 128, 32))
    names, nowhere = dict.fromkeys(SHAPES, ("heads", None, None)), dict.fromkeys(SHAPES, ())
    unnamed = dict.fromkeys(SHAPES, (None, None, None))
    found, expected = (
        count_all_to_all_bytes(gossamer.diloco(1e-3), x, nowhere) for x in (names, unnamed)
    )
    assert found == expected


@pytest.mark.parametrize(
    "names", [("embed", "mlp"), ("mlp", "embed"), ("heads", None, "mlp"), ("embed", "batch")]
)
def test_rules_are_applied_as_flax_applies_them(names):
    rules = ("batch", ("data", "fsdp")), ("mlp", "tensor"), ("embed", "fsdp"), ("embed", "tensor")
    rules += ("heads", "tensor"), ("heads", None)
    with nn.logical_axis_rules(rules):
        assert jax.P(*annotations.apply_rules(names)) == nn.logical_to_mesh_axes(names)
