"""The bytes of every transform in compiled steps, against what its algorithm must send."""

import math

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer
from gossamer import testing

from ..gradient_compression.compressors import LISTED
from .programs import make_mesh
from .transforms import TRANSFORMS

# Stacked layers, a matrix, and a vector that no number of devices divides.
SHAPES = {"layers": (2, 128, 128), "out": (128, 255), "bias": (255,)}
AXES = {"layers": (None, None, "fsdp"), "out": ("fsdp", None), "bias": (None,)}
WEIGHT_BYTES = 4 * sum(map(math.prod, SHAPES.values()))
ANNOTATIONS = "replicated", "placed", "explicit", "linen", "logical", "nnx", "named_sharding"


def copies_needed(name, n):
    """What a node must send in a step, in units of the size of the weights."""
    dense, neighbors = 2 * (n - 1) / n, min(n - 1, 2)
    bias = dense * 4 * 255 / WEIGHT_BYTES  # which compressors send whole
    sparse = dense * 1.25 / 100 + bias  # a byte of index for each value
    matrices = [np.zeros(SHAPES[key], np.float32) for key in ("layers", "out")]
    return {
        # A compressor without its own line below is held to what its `traffic` predicts.
        **{
            key: x.traffic(matrices, [100.0] * 2, n) / WEIGHT_BYTES + bias
            for key, x in LISTED.items()
        },
        **dict.fromkeys(["all_reduce", "rate_1", "global_top_k", "delay_by_one"], dense),
        **dict.fromkeys(["sparse_adamw", "sparse_sgd"], sparse),
        **dict.fromkeys(["every", "local_steps", "lean_local_steps", "local_gossip"], dense / 10),
        **dict.fromkeys(["one_peer", "push_sum"], 1),
        "low_rank_adamw": dense / 100 + bias / 7,
        "power_sgd": dense * 4 * (384 + 383) / WEIGHT_BYTES + bias,  # factors of rank 1
        "random_k": dense / 100 + bias,
        "local_top_k": (n - 1) * 2 / 100 + bias,
        "gtop_k": math.log2(n) * 2 / 100 + bias,
        "signs": (n - 1) / 32 + bias,
        "ring": dense if n <= 3 else neighbors,
        "d2": neighbors,
        "tracking": 2 * dense,
        "groups": n / 2,
        "four_bit_gossip": neighbors / 8,
        "sparse_gossip": neighbors * 1.25 / 100,
        **dict.fromkeys(["diloco", "muloco"], dense * 4.25 / 32 / 14),
        "diloco_1_bit": dense * 4.25 / 4 / 32 / 14,
        # Each of 8 / n devices pads its piece by up to n blocks of 34 bytes.
        "diloco_overlap": dense * (4.25 / 32 / 14 + 8 * 34 / WEIGHT_BYTES),
        "local_sparse": sparse / 10,
    }[name]


def loss(weights, rows):
    bias, layers, out = jax.tree.leaves(weights)
    typed = jax.P("fsdp") if jax.typeof(out).sharding.mesh.explicit_axes else None
    for matrix in layers[0], layers[1], out:
        rows = jnp.tanh(jnp.matmul(rows, matrix, out_sharding=typed))
    return jnp.mean((rows + bias[None]) ** 2)


def annotate(name, annotation, mesh):
    array, axes = np.ones(SHAPES[name], np.float32), AXES[name]
    sharding = jax.NamedSharding(mesh, jax.P() if annotation == "replicated" else jax.P(*axes))
    array = jax.device_put(array, sharding)
    if annotation == "linen":
        return nn.Partitioned(array, axes)
    if annotation == "logical":
        return nn.LogicallyPartitioned(array, tuple(axis and "embed" for axis in axes))
    if annotation == "nnx":
        return nnx.Param(array, out_sharding=axes, mesh=mesh)
    return nnx.Param(array, out_sharding=sharding) if annotation == "named_sharding" else array


def measure(inner, num_nodes, annotation):
    kind = "Explicit" if annotation == "explicit" else "Auto"
    mesh = make_mesh(num_nodes, 8 // num_nodes, kind=kind)
    optimizer = gossamer.across_nodes(inner, mesh)
    weights = {name: annotate(name, annotation, mesh) for name in SHAPES}

    def step(weights, state, rows):
        updates, state = optimizer.update(jax.grad(loss)(weights, rows), state, weights)
        return optax.apply_updates(weights, updates), state

    def step_of_nnx(model, optimizer, rows):
        optimizer.update(model, nnx.grad(loss)(model, rows))

    if annotation in ("nnx", "named_sharding"):
        model = nnx.Dict(dict(sorted(weights.items())))
        trained = model, nnx.Optimizer(model, optimizer, wrt=nnx.Param)
        jitted = nnx.jit(gossamer.per_node(step_of_nnx, mesh, batch="rows"))
    elif annotation in ("linen", "logical"):
        trained = weights, jax.eval_shape(optimizer.init, weights)
        if annotation == "linen":
            shardings = nn.get_sharding(trained, mesh)
        else:  # with no rule for the axis of nodes
            specs = nn.get_partition_spec(trained)
            shardings = nn.logical_to_mesh_sharding(specs, mesh, [("embed", "fsdp")])
        on_nodes = gossamer.per_node(step, mesh, batch="rows")
        jitted = jax.jit(on_nodes, in_shardings=(*shardings, None), out_shardings=shardings)
    else:
        with jax.set_mesh(mesh):
            trained = weights, optimizer.init(weights)
        jitted = jax.jit(gossamer.per_node(step, mesh, batch="rows"))
    with jax.set_mesh(mesh):
        rows = jax.device_put(np.ones((24, 128), np.float32), jax.P(mesh.axis_names))
        return gossamer.measure_traffic(jitted, *trained, rows, mesh=mesh)


def list_cases():
    """Each transform with each annotation, while the numbers of nodes take turns."""
    for i, name in enumerate(TRANSFORMS):
        numbers = (2, 4) if name in ("gtop_k", "groups") else (2, 3, 4)
        for j, annotation in enumerate(ANNOTATIONS):
            yield name, numbers[(i + j) % len(numbers)], annotation


def check(name, num_nodes, annotation):
    traffic = measure(TRANSFORMS[name](num_nodes), num_nodes, annotation)
    assert traffic.dense_bytes == pytest.approx(2 * (num_nodes - 1) / num_nodes * WEIGHT_BYTES)
    needed = copies_needed(name, num_nodes) * WEIGHT_BYTES
    # Unless the nodes are known to agree, the program's weights become their mean once in 100.
    gossips = "gossip" in name or name in ("every", "gtop_k") or needed >= WEIGHT_BYTES
    means = gossips * traffic.dense_bytes / 100
    # Ranks are rounded down, and each device pads its message and sends its own scales.
    assert 0.85 * needed <= traffic.num_bytes, traffic.messages
    testing.assert_sends_at_most(traffic, num_bytes=1.015 * (needed + means) + 256)
    assert bool(traffic.causes) == (needed >= 0.99 * traffic.dense_bytes), str(traffic)


@pytest.mark.sampled(0, 0, always=["sparse_adamw-2-placed", "ring-2-placed", "diloco-3-placed"])
@pytest.mark.parametrize(("name", "num_nodes", "annotation"), list(list_cases()))
def test_a_node_sends_what_the_algorithm_needs(name, num_nodes, annotation):
    check(name, num_nodes, annotation)


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "annotation"),
    [("ring", "placed"), ("sparse_adamw", "logical"), ("sparse_adamw", "named_sharding")],
)
def test_common_programs_on_two_nodes_of_four_devices(name, annotation):
    check(name, 2, annotation)
