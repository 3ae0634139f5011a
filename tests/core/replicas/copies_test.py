"""Packing or exporting replicas that differ gives their mean, or an error whose remedy works."""

import contextlib

import flax.linen as nn
import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.replicas.copies import average_copies

from ...logs import logs

X = np.ones((2, 64), np.float32)
KERNELS = np.random.default_rng(0).normal(size=(4, 64, 32)).astype(np.float32)
MEAN = {"kernel": KERNELS.mean(0, np.float64).astype(np.float32)}


def apply(params, x):
    return x @ params["kernel"]


def unstack_unchecked(stacked, spec=None):
    """Returns each site's slice as if all were equal, as ``out_specs=P()`` does."""
    mesh = gossamer.make_mesh((4, 2), ("site", "model"))
    spec = jax.P() if spec is None else spec
    options = {"in_specs": jax.P("site", *spec), "out_specs": spec, "check_vma": False}
    return jax.jit(jax.shard_map(lambda x: x[0], mesh=mesh, **options))(stacked)


@pytest.mark.slow
@pytest.mark.parametrize("under_mesh", [False, True])
@pytest.mark.parametrize("spec", [jax.P(), jax.P(None, "model")])
def test_average_copies_keeps_the_sharding(spec, under_mesh):
    differing, equal = (unstack_unchecked(x, spec) for x in (KERNELS, KERNELS[[0, 0, 0, 0]]))
    with jax.set_mesh(equal.sharding.mesh) if under_mesh else contextlib.nullcontext():
        mean, same = average_copies((differing, equal))
        closed_over = jax.jit(lambda: average_copies(differing))()
    np.testing.assert_array_equal(closed_over, mean)
    np.testing.assert_array_equal(mean, MEAN["kernel"])
    assert mean.sharding == differing.sharding
    assert same is equal


@pytest.mark.sampled(1, 3)
@pytest.mark.parametrize(
    "export", [gossamer.round_weights, gossamer.quantized_weights, gossamer.pack_model]
)
@pytest.mark.parametrize("method", ["straight_through", "quantize"])
def test_copies_that_differ_are_exported_as_their_mean(method, export):
    if method == "quantize":
        model = gossamer.quantize(nn.Dense(32, use_bias=False), gossamer.q4_0())
        jax.eval_shape(model.init, jax.random.key(0), X)
    else:
        model = gossamer.straight_through(optax.sgd(1), apply, X, policy=gossamer.q4_0())
        state = model.init(MEAN)

    def list_arrays(params):
        given = {"params": params} if method == "quantize" else state._replace(float_params=params)
        result = export(model, given)
        return jax.tree.leaves(getattr(result, "params", result))

    found = list_arrays({"kernel": unstack_unchecked(KERNELS)})
    for array, expected in zip(found, list_arrays(MEAN), strict=True):
        np.testing.assert_allclose(np.float32(array), np.float32(expected), rtol=1e-6)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("method", ["quantize", "straight_through", "new optimizer", "trainable"])
def test_a_leading_axis_of_replicas_is_refused_with_a_remedy_that_works(method):
    tx = gossamer.straight_through(optax.sgd(1), apply, X)
    model, trained = tx, tx.init(MEAN)
    expected = gossamer.pack_model(model, trained)
    if method == "quantize":
        model, trained = gossamer.quantize(apply, activation_bits=32), MEAN
        model.init(MEAN, X)
    elif method == "new optimizer":
        model = gossamer.straight_through(optax.sgd(1), apply, X)
    elif method == "trainable":
        model, trained = expected, gossamer.trainable(expected.params)
    replicas = gossamer.replicate(trained, 4)
    with pytest.raises(ValueError, match=r"replicas[,;] average them with `gossamer.average"):
        gossamer.pack_model(model, replicas)
    packed = gossamer.pack_model(model, gossamer.average(replicas))
    np.testing.assert_allclose(packed(X), expected(X), rtol=1e-5, atol=1e-5)  # sums of 64 terms


@pytest.mark.slow
@pytest.mark.parametrize("framework", ["linen", "nnx"])
def test_batch_statistics_with_a_leading_axis_of_replicas_are_logged(framework, nnx):
    if framework == "linen":
        model = gossamer.quantize(nn.Sequential([nn.Dense(32), nn.BatchNorm(True)]))
        variables = jax.jit(model.init)(jax.random.key(0), X)
        stacked = gossamer.replicate(variables["batch_stats"], 4)
        arguments = model, variables | {"batch_stats": stacked}
    else:
        rngs = nnx.Rngs(0)
        layers = nnx.Linear(64, 32, rngs=rngs), nnx.BatchNorm(32, rngs=rngs)
        model = gossamer.quantize(nnx.Sequential(*layers))
        model(X)
        nnx.update(model, gossamer.replicate(nnx.state(model, nnx.BatchStat), 4))
        arguments = (model,)
    with logs(match=r"mean has the shape \(4, 32\).* `gossamer.average`"):
        gossamer.pack_model(*arguments)


def test_an_accumulating_wrapper_is_refused_with_the_optimizer_to_pass():
    tx = gossamer.straight_through(optax.sgd(1), apply, X)
    with pytest.raises(TypeError, match="result of `straight_through` itself"):
        gossamer.pack_model(optax.MultiSteps(tx, 2), MEAN)
