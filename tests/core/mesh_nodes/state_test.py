"""The nodes' own arrays keep their axis under the ways in which programs shard and save a state."""

import pickle
import sys
import warnings

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer
from gossamer.core.jax_tools import paths
from gossamer.core.replicas import node_mark

from . import named_arrays
from .programs import make_mesh
from .small_steps import BATCHES, Training

KERNEL = np.eye(64, dtype=np.float32)
NAMES, RULES = ("width", None), (("width", "fsdp"),)


def own_variables(metadata, mesh):
    """Returns the metadata of the nodes' own arrays, for a weight that has these."""
    plain = nnx.Param(jnp.asarray(KERNEL), eager_sharding=False)
    model = nnx.Dict(kernel=nnx.Param.from_metadata(plain[...], plain.get_metadata() | metadata))
    transform = gossamer.across_nodes(gossamer.sparse_adamw(1e-2), mesh)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "'sharding(_names)?' is deprecated")  # for any optimizer
        optimizer = nnx.eval_shape(lambda: nnx.Optimizer(model, transform, wrt=nnx.Param))
    variables = nnx.to_flat_state(nnx.state(optimizer))
    return [
        x.get_metadata() for path, x in variables if {node_mark.PER_NODE, "kernel"} <= set(path)
    ]


@pytest.mark.parametrize(
    "metadata",
    [
        {"out_sharding": NAMES},
        {"out_sharding": NAMES, "sharding_names": NAMES},
        {"sharding_names": NAMES},
        {"out_sharding": NAMES, "sharding": NAMES},
        {"out_sharding": (None, None), "optimizer_sharding": NAMES},
        {"optimizer_sharding": ("width", "learner")},
    ],
)
@pytest.mark.sampled(0)
def test_logical_rules_that_do_not_name_the_nodes_leave_their_axis(metadata):
    (own,) = own_variables(metadata, make_mesh(2, 2))
    assert nn.logical_to_mesh_axes(own["out_sharding"], RULES) == jax.P("learner", "fsdp", None)


@pytest.mark.slow
def test_a_rule_for_a_logical_name_like_the_slow_axis_does_not_reach_the_nodes():
    (own,) = own_variables({"out_sharding": NAMES}, make_mesh(2, 2))
    rules = (("learner", ("learner", "fsdp")), *RULES)
    assert nn.logical_to_mesh_axes(own["out_sharding"], rules) == jax.P("learner", "fsdp", None)


@pytest.mark.slow
def test_a_partition_spec_stays_one():
    (own,) = own_variables({"out_sharding": jax.P(None, "fsdp")}, make_mesh(2, 2))
    assert isinstance(own["out_sharding"], jax.P)
    assert own["out_sharding"] == jax.P("learner", None, "fsdp")


@pytest.mark.release
def test_a_pickled_state_of_nnx_resumes_bit_for_bit():
    mesh = make_mesh(2)
    transform = gossamer.across_nodes(gossamer.local_steps(optax.sgd(0.1, 0.9), 3), mesh)
    batch = np.random.default_rng(0).normal(size=(4, 64)).astype(np.float32)

    def begin():
        model = nnx.Dict(kernel=nnx.Param(jnp.asarray(KERNEL)))
        return model, nnx.Optimizer(model, transform, wrt=nnx.Param)

    def step(model, optimizer, rows):
        loss, gradient = nnx.value_and_grad(lambda m: jnp.mean((rows @ m.kernel[...]) ** 2))(model)
        optimizer.update(model, gradient)
        return loss

    step = nnx.jit(gossamer.per_node(step, mesh, batch="rows", mean_every=None))
    first, second = begin(), begin()
    for path, array in paths.arrays(nnx.state(first[1])).items():
        assert not node_mark.is_per_node(path) or array.sharding.spec[0] == "learner"
    step(*first, batch)
    stored = pickle.dumps(jax.tree.map(np.asarray, nnx.state(first)))
    nnx.update(second, pickle.loads(stored))
    assert [step(*second, batch) for _ in range(3)] == [step(*first, batch) for _ in range(3)]


@pytest.mark.slow
@pytest.mark.parametrize("box", [lambda x: x, lambda x: nn.Partitioned(x, ("fsdp", None))])
def test_other_states_are_pickled_with_their_structure(box):
    transform = gossamer.across_nodes(gossamer.sparse_adamw(1e-2), make_mesh(2, 2))
    saved = jax.tree.map(np.asarray, transform.init({"kernel": box(KERNEL)}))
    assert jax.tree.structure(pickle.loads(pickle.dumps(saved))) == jax.tree.structure(saved)


@pytest.mark.slow
def test_a_named_array_has_a_name_for_each_dimension_of_all_nodes_and_of_one(monkeypatch):
    monkeypatch.setitem(sys.modules, "haliax", named_arrays)
    transform = gossamer.across_nodes(gossamer.sparse_adamw(1e-2), make_mesh(2, 2))
    weights = {"kernel": named_arrays.NamedArray(KERNEL, ("width", "hidden"))}
    residual = transform.init(weights).node_optimizer[0].residual

    def described(tree):
        (named,) = jax.tree.leaves(tree, is_leaf=named_arrays.is_named)
        return list(zip(named.axis_names, named.array.shape, strict=True))

    of_one = jax.tree.map(lambda x: x[0], residual)
    assert described(of_one) == [("width", 64), ("hidden", 64)]
    assert described(residual) == [("learner", 2), *described(of_one)]
    flags = jax.tree.map(lambda _: True, residual)
    for tree in flags, jax.tree.map(lambda x: jnp.stack([x, x]), of_one):
        assert jax.tree.structure(tree) == jax.tree.structure(residual)


def injected_diloco():
    return optax.inject_hyperparams(gossamer.diloco, static_args=("sync_every", "bits"))(1e-2)


HYPERPARAMS = {  # an optimizer, and the way from its state to the injected one
    "outermost": (injected_diloco(), lambda x: x),
    "accumulated": (optax.MultiSteps(injected_diloco(), 1), lambda x: x.inner_opt_state),
    "partitioned": (
        optax.partition({"all": injected_diloco()}, "all"),
        lambda x: x.inner_states["all"].inner_state,
    ),
    "inside local steps": (
        gossamer.local_steps(optax.inject_hyperparams(optax.adam)(1e-2), 4),
        lambda x: x.inner,
    ),
}


@pytest.mark.release
@pytest.mark.parametrize("name", HYPERPARAMS)
def test_an_assigned_learning_rate_takes_effect(name):
    optimizer, find_injected = HYPERPARAMS[name]
    training = Training(optimizer)
    params, opt_state, _ = training.first

    def largest_move(rate):
        find_injected(opt_state).hyperparams["learning_rate"] = jnp.float32(rate)
        ((new_params, new_state, _),) = training.run(BATCHES[:1], (params, opt_state, None))
        return float(abs(gossamer.mean_model(new_params, new_state)["kernel"]).max())

    assert largest_move(0) == 0
    assert largest_move(0.5) == pytest.approx(2 * largest_move(0.25)) != 0


@pytest.mark.release
def test_reduce_on_plateau_sets_the_rate_of_diloco_and_the_nodes_still_synchronize():
    make = optax.inject_hyperparams(gossamer.diloco, static_args=("sync_every", "bits"))
    training = Training(make(1e-2, inner="adamw", sync_every=4, bits=32))
    plateau = optax.contrib.reduce_on_plateau(factor=0.5, patience=1)
    carry, plateau_state = training.first, plateau.init({})
    for rows in BATCHES[:4]:
        _, plateau_state = plateau.update({}, plateau_state, value=1.0)
        carry[1].hyperparams["learning_rate"] = 1e-2 * plateau_state.scale
        (carry,) = training.run([rows], carry)
    assert carry[1].hyperparams["learning_rate"] == pytest.approx(1e-2 / 8)
    assert max(abs(x).max() for x in jax.tree.leaves(carry[1].node_offsets)) < 1e-6


@pytest.mark.release
@pytest.mark.parametrize("name", ["diloco", "muloco", "local_steps"])
@pytest.mark.parametrize("wrapper", ["schedule_free", "mechanize"])
def test_a_wrapper_that_rescales_outer_steps_is_refused(wrapper, name):
    def wrap(optimizer):
        options = {"learning_rate": 0.1} if wrapper == "schedule_free" else {}
        return getattr(optax.contrib, wrapper)(optimizer, **options)

    arguments = (optax.sgd(0.1), 4) if name == "local_steps" else (0.1,)
    with pytest.raises(ValueError, match=f"{wrapper}` must not wrap"):
        Training(wrap(getattr(gossamer, name)(*arguments))).run(BATCHES[:1])
    remedy = Training(gossamer.local_steps(wrap(optax.sgd(0.1)), 2))
    _, opt_state, _ = remedy.run(BATCHES[:2])[-1]
    assert max(abs(x).max() for x in jax.tree.leaves(opt_state.node_offsets)) < 1e-6
