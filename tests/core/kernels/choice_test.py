"""Each kernel keeps a sharded batch sharded, and runs wherever a device has arrays of its own."""

import functools
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core import depthwise
from gossamer.core.gossip import gossip
from gossamer.core.kernels.cpp import calls
from gossamer.core.layers import attention
from gossamer.core.layers.recurrence import run_lstm
from gossamer.core.onnx_graphs._operators import native_lstm
from gossamer.core.quantization import fixed, groups, matmul, max_abs, pack

from ...arrays import draw
from ..mesh_nodes.quantized_programs import BATCH, build, place

pytestmark = pytest.mark.skipif(not calls.register(), reason="no C++ compiler was there")
COLLECTIVES = "all-gather|all-to-all|all-reduce|collective-permute"


class Case(NamedTuple):
    function: Callable[..., Any]  # (weights, batch) -> arrays with a row for each example
    weights: Any
    batch: Any
    target: str  # of its kernel
    left_to_xla: tuple[str, ...] = ()  # the maps under which that kernel is never called


def of_network(network, rounding, target):
    return Case(*build(network, rounding), target)


def grouped_product():
    weight = max_abs(4, groups(32)).codes({}, draw(64, 32))
    weight = jax.device_get(pack(weight.replace(weight.codes.astype(np.int8))))

    def multiply(weight, x):
        return matmul(x, weight) + matmul(fixed(4).codes({}, x), weight)

    return Case(multiply, weight, draw(BATCH, 3, 64), calls.MULTIPLY)


def mapped_product():
    """As a model of equinox is called: for one example, under `vmap`."""
    model = build("dense", "packed")
    return Case(jax.vmap(model.apply, (None, 0)), model.params, model.batch, calls.MULTIPLY)


def depthwise_convolution():
    options = {"dimension_numbers": ("NWC", "WIO", "NWC"), "feature_group_count": 16}

    def convolve(kernel, x):
        return depthwise.convolve(x, kernel, window_strides=(1,), padding="SAME", **options)

    return Case(convolve, draw(3, 1, 16), draw(BATCH, 5, 16), calls.DEPTHWISE)


def found_attention():
    """Of a packed model, which spells it out."""
    module, x = gossamer.quantize(nn.MultiHeadAttention(2), activation_bits=8), draw(BATCH, 5, 64)
    small = gossamer.pack_model(module, jax.jit(module.init)(jax.random.key(0), x))
    return Case(
        small.apply, jax.device_get(small.params), x, calls.ATTENTION, ("per_node", "shard_map")
    )


def masked_attention():
    def attend(visible, x):
        return attention.attend(x, x, x, visible)

    return Case(attend, np.tri(5, dtype=bool), draw(BATCH, 5, 2, 64), calls.ATTENTION)


def relative_attention():
    def attend(distance_keys, x):
        return attention.attend_relative(x, x, x, np.tri(5, dtype=bool)[None], x, distance_keys)

    return Case(attend, draw(9, 2, 32), draw(BATCH, 5, 2, 32), calls.ATTENTION)


def lstm_training(quantizer):
    """Both passes of a bidirectional layer, for rows of every length."""

    def differentiate(recurrent, batch):
        projected, lengths, first = batch

        def run(projected, first):
            state = (first.swapaxes(0, 1),) * 2
            hidden, last = run_lstm(
                projected, recurrent, lengths, state, {}, quantizer, is_training=True
            )
            return hidden, (last[0] + last[1]).swapaxes(0, 1)

        results, backward = jax.vjp(run, projected, first)
        return results, backward(results)

    batch = draw(BATCH, 7, 2, 32), np.arange(BATCH, dtype=np.int32), 0.5 * draw(BATCH, 2, 8)
    return Case(differentiate, 0.3 * draw(2, 8, 32), batch, calls.LSTM_BACKWARD)


def deployed_lstm():
    def run(recurrent, batch):
        projected, first = batch
        hidden, _ = native_lstm.run(projected.swapaxes(0, 1), recurrent, first, first)
        return hidden.swapaxes(0, 1)

    batch = draw(BATCH, 7, 32), draw(BATCH, 8)
    return Case(run, 0.3 * draw(32, 8), batch, calls.LSTM_FORWARD, ("per_node",))


CASES = {
    "training": functools.partial(of_network, "dense", "w4a4", calls.MULTIPLY),
    "packed": functools.partial(of_network, "dense", "packed", calls.MULTIPLY),
    "grouped": grouped_product,
    "mapped": mapped_product,
    "convolutions": functools.partial(of_network, "convolutions", "packed", calls.CONVOLUTION),
    "depthwise": depthwise_convolution,
    "found attention": found_attention,
    "masked attention": masked_attention,
    "relative attention": relative_attention,
    "float lstm": functools.partial(lstm_training, None),
    "rounded lstm": functools.partial(lstm_training, fixed(4)),
    "deployed lstm": deployed_lstm,
}


@functools.cache
def prepare(name):
    """Returns a case, and what its kernel computes on one device."""
    case = CASES[name]()
    lowered = jax.jit(case.function).lower(case.weights, case.batch)
    assert case.target in lowered.as_text()
    return case, jax.device_get(lowered.compile()(case.weights, case.batch))


def check(name, transform, mesh):
    """Runs a transformed case on a sharded batch; returns whether it has called its kernel."""
    case, expected = prepare(name)
    arguments = place(case.weights, mesh), place(case.batch, mesh, mesh.axis_names)
    compiled = jax.jit(transform(case.function)).lower(*arguments).compile()
    assert not re.findall(COLLECTIVES, compiled.as_text())
    # Kernels sum in another order than XLA, and approximate exp and tanh in their own way.
    chex.assert_trees_all_close(
        jax.device_get(compiled(*arguments)), expected, atol=3e-5, rtol=3e-5
    )
    return case.target in compiled.as_text()


@pytest.mark.parametrize("name", CASES)
@pytest.mark.sampled(1, 3)
def test_jit_keeps_the_batch_sharded_on_automatic_axes(name):
    check(name, lambda function: function, gossamer.make_mesh((4,), ("data",)))


# The gradient of `layers.recurrence` is not written for explicit axes, with or without a kernel.
@pytest.mark.parametrize("name", [x for x in CASES if x not in ("float lstm", "rounded lstm")])
@pytest.mark.sampled(0, 2)
def test_jit_keeps_the_batch_sharded_on_explicit_axes(name):
    prepare(name)
    mesh = gossamer.make_mesh((4,), ("data",), (jax.sharding.AxisType.Explicit,))
    with jax.set_mesh(mesh):
        check(name, lambda function: function, mesh)


def map_over_nodes(mesh, **options):
    specs = {"in_specs": (jax.P(), jax.P("data")), "out_specs": jax.P("data")}
    return functools.partial(jax.shard_map, mesh=mesh, axis_names={"data"}, **specs, **options)


@pytest.mark.parametrize("devices_per_node", [1, 2])
@pytest.mark.parametrize("name", CASES)
@pytest.mark.sampled(0, 2)
def test_shard_map_calls_the_kernel_if_it_leaves_nothing_to_xla(name, devices_per_node):
    mesh = gossamer.make_mesh((2, devices_per_node), ("data", "inner"))
    is_expected = devices_per_node == 1 and "shard_map" not in prepare(name)[0].left_to_xla
    assert check(name, map_over_nodes(mesh, check_vma=False), mesh) == is_expected


@pytest.mark.parametrize("name", ["training", "grouped", "convolutions", "masked attention"])
@pytest.mark.sampled(0, 1)
def test_shard_map_may_check_the_types(name):
    mesh = gossamer.make_mesh((2,), ("data",))
    assert check(name, map_over_nodes(mesh), mesh)


@pytest.mark.parametrize("devices_per_node", [1, 2])
@pytest.mark.parametrize("name", CASES)
@pytest.mark.sampled(0, 1)
def test_per_node_calls_the_kernel_on_a_node_of_one_device(name, devices_per_node):
    mesh = gossamer.make_mesh((2, devices_per_node), ("data", "inner"))
    optimizer = gossamer.across_nodes(optax.chain(gossip.all_reduce(), optax.sgd(1.0)), mesh)

    def on_nodes(function):
        step = gossamer.per_node(lambda state, weights, x: function(weights, x), mesh, batch="x")
        return functools.partial(step, optimizer.init(jnp.zeros(1)))

    is_expected = devices_per_node == 1 and "per_node" not in prepare(name)[0].left_to_xla
    assert check(name, on_nodes, mesh) == is_expected


@pytest.mark.slow
def test_a_sharded_batch_stays_sharded_outside_jit():
    case, expected = prepare("grouped")
    mesh = gossamer.make_mesh((4,), ("data",))
    y = case.function(place(case.weights, mesh), place(case.batch, mesh, "data"))
    assert y.sharding.shard_shape(y.shape) == (BATCH // 4, 3, 32)
    np.testing.assert_allclose(y, expected, atol=3e-5)  # sums of 64 floats near 1, in another order


@pytest.mark.slow
def test_a_sharded_program_is_the_same_each_time_and_exports_without_devices():
    """The compilation cache finds a program by its text."""
    case, _ = prepare("packed")
    mesh = gossamer.make_mesh((4,), ("data",))
    arguments = place(case.weights, mesh), place(case.batch, mesh, "data")
    first, second = (jax.jit(lambda *x: case.function(*x)).lower(*arguments) for _ in range(2))
    assert first.as_text() == second.as_text()

    rows = jax.NamedSharding(mesh.abstract_mesh, jax.P("data"))
    batch = jax.ShapeDtypeStruct(case.batch.shape, case.batch.dtype, sharding=rows)
    export = jax.export.export(
        jax.jit(functools.partial(case.function, case.weights)), platforms=["cpu"]
    )
    assert export(batch).nr_devices == 4
