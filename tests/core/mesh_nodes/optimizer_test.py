"""`across_nodes`: where its state lies, its checkpoints, its microbatches, and what it refuses."""

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint
import pytest
from flax import nnx, serialization

import gossamer
from gossamer.core.jax_tools import paths
from gossamer.core.replicas import node_mark
from gossamer.core.wire import hlo, volume

from . import programs
from .programs import make_mesh

WEIGHTS = np.zeros((64, 64), np.float32)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_a_device_holds_only_its_shard_of_its_nodes_residual(kind):
    program = programs.with_nnx(gossamer.sparse_adamw(1e-2), make_mesh(2, 2, 2, kind=kind))
    for current in (lambda: program.state), (lambda: program.train(range(1))[0]):
        own = [x for path, x in paths.arrays(current()[1]).items() if node_mark.is_per_node(path)]
        *residuals, skips = (x.addressable_shards[0].data.shape for x in own)
        assert (residuals, skips) == ([(1, 128, 128)] * 3, (1, 3))


@pytest.mark.release
def test_flax_finds_the_nodes_in_the_annotations():
    mesh = make_mesh(2, 4)
    optimizer = gossamer.across_nodes(gossamer.sparse_adamw(1e-2), mesh)
    weights = {"annotated": nn.Partitioned(WEIGHTS, ("fsdp", None)), "bare": WEIGHTS}
    specs = nn.get_partition_spec(jax.eval_shape(optimizer.init, weights))
    assert specs.node_optimizer[0].residual == {
        "annotated": {"per_node": jax.P("learner", "fsdp", None)},
        "bare": {"per_node": jax.P("learner")},
    }
    with jax.set_mesh(mesh):
        metadata = {"out_sharding": (None, "fsdp")}
        model = nnx.Linear(64, 64, kernel_metadata=metadata, rngs=nnx.Rngs(0))
        arrays = nnx.state(nnx.Optimizer(model, optimizer, wrt=nnx.Param))
    specs = paths.flatten(nnx.get_partition_spec(arrays))
    assert [x for path, x in specs.items() if node_mark.is_per_node(path)] == [
        jax.P("learner", None, "fsdp"),
        jax.P("learner", None),  # the counts of skipped gradients
    ]


def through_orbax(saved, template, folder):
    with orbax.checkpoint.StandardCheckpointer() as checkpointer:
        checkpointer.save(folder / "checkpoint", saved)
        checkpointer.wait_until_finished()
        return checkpointer.restore(folder / "checkpoint", template)


@pytest.mark.parametrize(
    "optimizer",
    [
        pytest.param(lambda: gossamer.low_rank_adamw(1e-2), marks=pytest.mark.release, id="shared"),
        pytest.param(
            lambda: gossamer.local_steps(optax.adam(1e-2), 2), marks=pytest.mark.slow, id="own"
        ),
    ],
)
def test_a_checkpoint_of_linen_resumes_bit_for_bit(optimizer, tmp_path):
    program = programs.linen(optimizer(), make_mesh(2, 4))
    template = jax.tree.map(jnp.copy, program.state)
    halfway, _ = program.train(range(3))  # in the middle of two microbatches
    restored = through_orbax(halfway, template, tmp_path)
    from_bytes = serialization.from_bytes(template[0], serialization.to_bytes(halfway[0]))
    chex.assert_trees_all_equal(from_bytes, restored[0])
    ends = [program.train(range(3, 6), start) for start in (halfway, restored)]
    chex.assert_trees_all_equal(*ends)


@pytest.mark.release
def test_a_checkpoint_of_nnx_resumes_bit_for_bit(tmp_path):
    mesh = make_mesh(2, 2, 2, kind="Explicit")
    first, second = (programs.with_nnx(gossamer.sparse_adamw(1e-2), mesh) for _ in range(2))
    first.train(range(2))
    nnx.update(
        second.state, through_orbax(nnx.state(first.state), nnx.state(second.state), tmp_path)
    )
    ends = [nnx.state(program.train(range(2, 4))[0]) for program in (first, second)]
    chex.assert_trees_all_equal(*ends)


@pytest.mark.release
def test_microbatches_send_no_gradients_and_add_up_to_one_batch():
    sparse, mesh = gossamer.sparse_adamw(1e-2), make_mesh(2, 1)
    program = programs.plain(optax.MultiSteps(sparse, 3), mesh)
    compiled = hlo.read(program.step.lower(*program.state, program.batch(0)).compile())
    always = compiled.computations[compiled.entry]
    sent = [
        volume.measure(x, always.shapes, np.arange(2))
        for x in always.instructions
        if volume.is_collective(x)
    ]
    assert [message.payload for message in sent] == [4]  # the loss

    found, _ = program.train([0, 0, 0, 1, 1, 1])
    expected, _ = programs.plain(sparse, mesh).train([0, 1])
    chex.assert_trees_all_close(found[0], expected[0], atol=1e-6)
    assert found[1].gradient_step == 2


@pytest.mark.release
def test_a_mask_of_weight_decay_sees_the_users_names():
    def decays(weights):
        return jax.tree.map_with_path(lambda path, _: path[-1].key == "out", weights)

    results = [
        programs.plain(
            gossamer.sparse_adamw(0.1, weight_decay=decay, mask=decays), make_mesh(2, 1)
        ).train([0])[0][0]
        for decay in (0.0, 1.0)
    ]
    change = jax.device_get(optax.tree.sub(*results))
    np.testing.assert_allclose(change["out"], 0.1 * programs.plain_weights()["out"], atol=1e-6)
    assert not change["table"].any()


SPARSE = gossamer.sparse_adamw(0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "weights", "error", "message"),
    [
        (optax.adam(0.1), WEIGHTS, ValueError, "must exchange gradients or parameters"),
        (optax.adamw(0.1), WEIGHTS, ValueError, r"baseline .*sparse_adamw\(1e-3, rate=1\)"),
        *(
            (
                optax.MultiSteps(
                    optax.partition({0: body, 1: optax.adam(0.1)}, {"body": 0, "head": 1}), 2
                ),
                {"body": WEIGHTS, "head": WEIGHTS},
                ValueError,
                "a separate copy of head that is never",
            )
            for body in (SPARSE, gossamer.local_steps(optax.sgd(0.1), 5))
        ),
        (gossamer.sparse_adamw(0.1, axis_name=None), WEIGHTS, ValueError, "must exchange"),
        (gossamer.sparse_adamw(0.1, axis_name="node"), WEIGHTS, NameError, "their `axis_name`"),
        (
            SPARSE,
            {"w": nn.Partitioned(WEIGHTS, ("learner", None))},
            ValueError,
            "w is sharded over",
        ),
        (
            optax.MultiSteps(SPARSE, 2, should_skip_update_fn=optax.skip_not_finite),
            WEIGHTS,
            ValueError,
            "must not skip",
        ),
        (
            optax.chain(optax.clip(1.0), optax.MultiSteps(SPARSE, 2)),
            WEIGHTS,
            UserWarning,
            "outermost",
        ),
    ],
)
def test_optimizers_that_would_save_nothing_or_hang_are_refused(optimizer, weights, error, message):
    with pytest.raises(error, match=message):
        gossamer.across_nodes(optimizer, make_mesh(2, 1)).init(weights)


@pytest.mark.slow
def test_gradients_that_are_averaged_already_are_refused():
    mesh = make_mesh(2, 1)
    weights = jax.device_put(WEIGHTS, jax.NamedSharding(mesh, jax.P()))
    optimizer = gossamer.across_nodes(SPARSE, mesh)
    start = optimizer.init(weights)
    with pytest.raises(ValueError, match=r"wrap it: jax.jit\(gossamer.per_node"):
        jax.jit(optimizer.update)(weights, start, weights)

    step = gossamer.per_node(lambda w, state, rows: optimizer.update(w, state, w), mesh, batch=2)
    with pytest.raises(ValueError, match="all nodes have the same"):
        jax.jit(step)(weights, start, WEIGHTS)
    with pytest.raises(ValueError, match="must take the state of an optimizer of `across_nodes`"):
        jax.jit(step)(weights, SPARSE.init(weights), WEIGHTS)

    with pytest.raises(NameError, match="use `across_nodes`") as error:
        jax.jit(SPARSE.update)(weights, SPARSE.init(weights), weights)
    assert "None" not in str(error.value)
    alone = gossamer.sparse_adamw(0.1, axis_name=None)
    with pytest.warns(UserWarning, match="nothing is saved"):
        jax.jit(alone.update).trace(weights, alone.init(weights), weights)


@pytest.mark.slow
def test_a_step_that_one_node_may_skip_is_refused():
    mesh = make_mesh(2, 1)
    optimizer = gossamer.across_nodes(SPARSE, mesh)

    def step(state, rows):
        gradient = jax.grad(lambda w: (rows @ w).mean())(WEIGHTS)
        _, new = optimizer.update(gradient, state, WEIGHTS)
        return optax.tree.where(jnp.isfinite(gradient).all(), new, state)

    with pytest.raises(ValueError, match="must stay the same on all nodes"):
        jax.jit(gossamer.per_node(step, mesh, batch="rows"))(optimizer.init(WEIGHTS), WEIGHTS)


@pytest.mark.slow
def test_further_arguments_need_not_be_arrays():
    def scale(gradient, state, params, *, value, options=None, **others):
        if options is not None and options["kind"] == "scaled":
            gradient = options["shape"](gradient) * options["factor"] * value ** options["power"]
        return gradient, state

    mesh, weights = make_mesh(2, 1), np.ones(2, np.float32)
    link = optax.GradientTransformationExtraArgs(optax.identity().init, scale)
    optimizer = gossamer.across_nodes(optax.chain(link, gossamer.sparse_sgd(1.0, rate=1)), mesh)

    def step(weights, state, rows):
        def objective(weights):
            return (rows @ weights).mean()

        value, gradient = jax.value_and_grad(objective)(weights)
        options = {"kind": "scaled", "power": 2, "factor": np.float32(0.5), "shape": jnp.negative}
        further = {"value": value, "objective": objective, "options": options}
        return optimizer.update(gradient, state, weights, **further)

    step = jax.jit(gossamer.per_node(step, mesh, batch="rows"))
    updates, _ = step(weights, optimizer.init(weights), np.float32([[1, 2], [3, 0]]))
    assert updates.tolist() == [9, 4.5]  # the gradient is (2, 1), and the loss 3
