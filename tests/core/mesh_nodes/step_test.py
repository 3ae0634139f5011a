"""Programs of `jax.jit` under `per_node`: their results, their bytes, and what is refused."""

import contextlib
import functools
import json
import os
import subprocess
import sys
from pathlib import Path

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer
from gossamer.core.gossip import gossip

from . import programs
from .programs import make_mesh

ELSEWHERE = Path(__file__).with_name("elsewhere.py")
PLUGIN = Path(__file__).parents[3] / ".venv/cuda"  # which `make test-release` installs on Linux
ADAM = optax.adam(1e-2, eps=1e-3)  # whose steps do not magnify the rounding of tiny gradients
# name: (builder, mesh sizes, kind of axes)
IDIOMS = {
    "plain": (functools.partial(programs.plain, spec=(None, "fsdp")), (2, 4), "Auto"),
    "linen": (programs.linen, (2, 4), "Auto"),
    "nnx_explicit": (functools.partial(programs.with_nnx, jit=jax.jit), (2, 2, 2), "Explicit"),
    "nnx": (programs.with_nnx, (2, 2, 2), "Auto"),
    "plain_replicated": (programs.plain, (4, 2), "Explicit"),
    "linen_bare": (functools.partial(programs.linen, is_annotated=False), (2, 4), "Auto"),
    "equinox": (programs.equinox, (2, 4), "Auto"),
}


def build(idiom, optimizer, **options):
    builder, sizes, kind = IDIOMS[idiom]
    return builder(optimizer, make_mesh(*sizes, kind=kind), **options)


def shardings(tree):
    return [(x.sharding, x.ndim) for x in jax.tree.leaves(tree)]


@pytest.mark.parametrize(
    "idiom",
    [
        pytest.param(x, marks=pytest.mark.slow if x in ("plain", "nnx") else pytest.mark.release)
        for x in IDIOMS
    ],
)
def test_without_compression_it_is_the_program_that_it_was(idiom):
    dense = build(idiom, ADAM, dense=True)
    changed = build(idiom, optax.chain(gossip.all_reduce(), ADAM))
    (dense_state, expected), (state, found) = dense.train(range(2)), changed.train(range(2))
    if idiom.startswith("linen"):
        # Each node clips its own gradient and has its own norm, and products are in bfloat16.
        for metrics in (*found, *expected):
            del metrics["norm"]
        chex.assert_trees_all_close(found, expected, rtol=1e-2)
        return
    chex.assert_trees_all_close(found, expected, rtol=1e-4, atol=1e-5)  # sums in another order
    weights = jax.device_get((changed.weights(state), dense.weights(dense_state)))
    chex.assert_trees_all_close(*weights, atol=1e-5)


@pytest.mark.parametrize(
    "idiom",
    [
        pytest.param(
            x, marks=pytest.mark.slow if x in ("linen", "nnx_explicit") else pytest.mark.release
        )
        for x in IDIOMS
        if x != "equinox"
    ],
)
def test_a_hundredth_of_the_bytes_trains_and_leaves_the_shardings(idiom):
    program = build(idiom, gossamer.low_rank_adamw(1e-2))
    before = shardings(program.weights(program.state))
    traffic = program.traffic()
    assert traffic.num_bytes < traffic.dense_bytes / 100
    state, metrics = program.train(range(6))
    assert metrics[-1]["loss"] < 0.8 * metrics[0]["loss"]
    for (new, ndim), (old, _) in zip(shardings(program.weights(state)), before, strict=True):
        assert new.is_equivalent_to(old, ndim)


@pytest.mark.release
@pytest.mark.parametrize("spec", [(), ("fsdp",)])
def test_specs_are_inferred(spec):
    """A device sends a byte of index and four of value for each 128 of its own elements."""
    program = programs.plain(gossamer.sparse_adamw(1e-2, rate=128), make_mesh(2, 4), spec=spec)
    bias, loss_of_each_device = 4 * programs.VOCABULARY, 4 * 4
    assert program.traffic().num_bytes == 5 * 2 * 256 * 256 / 128 + bias + loss_of_each_device


@pytest.mark.parametrize(
    "optimizer",
    [
        pytest.param(
            lambda: gossamer.sparse_adamw(1e-2), marks=pytest.mark.slow, id="sparse_adamw"
        ),
        pytest.param(lambda: gossamer.sparse_sgd(0.1, 0.9), marks=pytest.mark.release, id="sgd"),
        pytest.param(
            lambda: optax.chain(gossamer.low_rank(50), optax.sgd(1.0)),
            marks=pytest.mark.release,
            id="low_rank",
        ),
    ],
)
def test_nodes_are_the_learners_of_parallelize(optimizer):
    program = programs.plain(optimizer(), make_mesh(4, 1))
    state, _ = program.train(range(3))
    expected = programs.train_learners(optimizer(), program, 3)
    chex.assert_trees_all_close(jax.device_get(state[0]), gossamer.average(expected), atol=1e-5)


@pytest.mark.release
def test_weights_in_bfloat16_stay_so_and_train():
    program = programs.plain(gossamer.low_rank_adamw(3e-2), make_mesh(2, 4), dtype=jnp.bfloat16)
    state, metrics = program.train(range(6))
    assert {x.dtype for x in jax.tree.leaves(state[0])} == {jnp.dtype(jnp.bfloat16)}
    assert metrics[-1]["loss"] < 0.8 * metrics[0]["loss"]


@pytest.mark.release
def test_equinox_with_a_compressor():
    _, metrics = build("equinox", gossamer.sparse_adamw(3e-2)).train(range(6))
    assert metrics[-1]["loss"] < 0.95 * metrics[0]["loss"]


@pytest.mark.release
def test_two_processes_train_as_one(free_address):
    command = [sys.executable, str(ELSEWHERE), "process", free_address()]
    options = {"stdout": subprocess.PIPE, "text": True}
    with contextlib.ExitStack() as stack:
        processes = [stack.enter_context(subprocess.Popen([*command, x], **options)) for x in "01"]
        for process in processes:
            stack.callback(process.kill)
        found = [json.loads(x.communicate(timeout=600)[0].splitlines()[-1]) for x in processes]
    program = programs.plain(gossamer.low_rank_adamw(1e-2), make_mesh(2, 2), spec=("fsdp",))
    expected = [float(x["loss"]) for x in program.train(range(3))[1]]
    assert found[0] == found[1]
    np.testing.assert_allclose(found[0]["losses"], expected, rtol=1e-4)
    assert found[0]["saving"] > 100


@pytest.mark.release
@pytest.mark.checkout
@pytest.mark.skipif(not PLUGIN.exists(), reason="needs JAX's CUDA plugin, see `make accelerators`")
def test_no_dense_collective_on_an_h100_and_the_steps_lower_for_tpus():
    # With the compiler's settings of a user, not those of the tests.
    variables = {name: x for name, x in os.environ.items() if not name.startswith(("JAX_", "XLA_"))}
    variables["PYTHONPATH"] = str(PLUGIN)
    command = [sys.executable, str(ELSEWHERE), "h100"]
    done = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    savings = json.loads(done.stdout.splitlines()[-1])
    assert len(savings) == 6
    # The Linen model computes in bfloat16, so its unchanged program sends half of float32's bytes.
    against_float32 = [x * (2 if "linen" in name else 1) for name, x in savings.items()]
    assert min(against_float32) > 95, savings


# Small programs, of which the step is the matter.

ROWS = np.arange(12.0, dtype=np.float32).reshape(4, 3)


def run_small(extra, *arguments, rows=ROWS, **options):
    """What `extra(rows, gradient, *arguments)` gives inside a step on two nodes."""
    mesh = make_mesh(2, 1)
    optimizer = gossamer.across_nodes(optax.chain(gossip.all_reduce(), optax.sgd(1.0)), mesh)

    def step(weights, state, rows, *arguments):
        gradient = jax.grad(lambda w: jnp.mean(rows * w[None]))(weights)
        updates, state = optimizer.update(gradient, state, weights)
        return optax.apply_updates(weights, updates), state, extra(rows, gradient, *arguments)

    step = jax.jit(gossamer.per_node(step, mesh, **{"batch": "rows"} | options))
    weights = np.zeros(rows.shape[1], np.float32)
    weights, _, result = step(weights, optimizer.init(weights), rows, *arguments)
    np.testing.assert_allclose(weights, -rows.mean(axis=0) / rows.shape[1], rtol=1e-6)
    return jax.device_get(result)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("summed", [(), ("large", "size")])
def test_results_are_those_of_the_whole_batch(summed):
    def results(rows, gradient, running):
        return {
            "mean": rows.mean(),
            "classes": rows.argmax(axis=1),
            "columns": rows.T,
            "pairs": rows @ rows.T,
            "noise": jax.random.randint(jax.random.key(0), rows.shape, 0, 1000) + rows,
            "large": (rows > 2).sum(),
            "size": jnp.asarray(len(rows)),
            "running": {
                "total": running["total"] + rows.sum(),
                "count": running["count"] + len(rows),
            },
        }

    running = {"total": np.float32(100), "count": np.int32(10)}
    found = run_small(results, running, summed=summed)
    chex.assert_trees_all_equal(found, jax.device_get(results(ROWS, None, running)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("extra", "options", "message"),
    [
        (lambda rows, g: {"right": (g > 2).sum()}, {}, 'pass `summed="right"`'),
        (lambda rows, g: None, {"summed": "tokens"}, "`summed` must name results"),
        (lambda rows, g: None, {"batch": "batch"}, "its arguments are weights, state, rows"),
        (lambda rows, g: None, {"batch": "state"}, "has a row for each example, got state"),
        (lambda rows, g: None, {"rows": ROWS[:3]}, "multiple of the 2 nodes"),
        (lambda rows, g: None, {"mean_every": 0}, "`mean_every` must be at least 1"),
        (lambda rows, g: None, {"axis_name": "node"}, "leave it out for 'learner'"),
        (lambda rows, g: None, {"axis_name": "fsdp"}, "set `axis_name` in `across_nodes`"),
        (lambda rows, g: None, {"batch_axis": 1}, "dimension 1 of `batch` must be a multiple"),
    ],
)
def test_bad_steps_are_refused(extra, options, message):
    with pytest.raises(ValueError, match=message):
        run_small(extra, **options)


@pytest.mark.slow
def test_returning_gradients_warns():
    with pytest.warns(UserWarning, match="send 8,192 bytes uncompressed.*result/2 differs"):
        run_small(lambda rows, gradient: gradient, rows=np.ones((2, 2048), np.float32))


@pytest.mark.release
def test_tied_weights_and_batch_statistics_of_nnx():
    class Model(nnx.Module):
        def __init__(self):
            self.first = nnx.Linear(3, 3, use_bias=False, rngs=nnx.Rngs(0))
            self.second = nnx.Linear(3, 3, use_bias=False, rngs=nnx.Rngs(1))
            self.second.kernel = self.first.kernel
            self.mean = nnx.BatchStat(jnp.zeros(3))

    def step(model, optimizer, rows):
        model.mean[...] += rows.mean(axis=0)
        optimizer.update(model, nnx.grad(lambda m: m.second(m.first(rows)).mean())(model))

    mesh, dense, model = make_mesh(2, 1), Model(), Model()
    nnx.jit(step)(dense, nnx.Optimizer(dense, optax.sgd(0.1), wrt=nnx.Param), ROWS)
    optimizer = gossamer.across_nodes(gossamer.delay_by_one(optax.sgd(0.1), 2), mesh)
    optimizer = nnx.Optimizer(model, optimizer, wrt=nnx.Param)
    nnx.jit(gossamer.per_node(step, mesh, batch=2, mean_every=1))(model, optimizer, ROWS)
    assert model.second.kernel is model.first.kernel
    chex.assert_trees_all_close(*jax.device_get((nnx.state(model), nnx.state(dense))), atol=1e-6)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
@pytest.mark.parametrize(
    "inner",
    [gossamer.sparse_adamw(3e-2, rate=8), gossamer.dpsgd(ADAM, gossamer.topology.ring(2))],
    ids=["sparse", "gossip"],
)
def test_rounded_weights_train_across_nodes(inner, kind):
    def apply(params, x):
        return jax.nn.relu(x @ params["first"]) @ params["second"]

    first, second, *batches = np.random.default_rng(0).normal(size=(4, 64, 64)).astype("f4")
    floats = {"first": first / 8, "second": second / 8}
    options = {"activation_bits": 4, "mixed": False, "show_progress": False}
    small = gossamer.quantize_pretrained(apply, floats, batches, **options)
    mesh = make_mesh(2, 2, kind=kind)
    optimizer = gossamer.across_nodes(inner, mesh)

    def step(params, state, rows):
        loss, gradients = jax.value_and_grad(
            lambda p: jnp.mean((small.apply(p, rows) - rows) ** 2)
        )(params)
        updates, state = optimizer.update(gradients, state, params)
        return optax.apply_updates(params, updates), state, loss

    with jax.set_mesh(mesh):
        step = jax.jit(gossamer.per_node(step, mesh, batch="rows"))
        params = jax.device_put(gossamer.trainable(small.params), jax.NamedSharding(mesh, jax.P()))
        rows = jax.device_put(batches[0], jax.NamedSharding(mesh, jax.P(("learner", "fsdp"))))
        state = optimizer.init(params)
        for _ in range(40):
            params, state, _ = jax.block_until_ready(step(params, state, rows))
        params = gossamer.mean_model(params, state)
    trained = gossamer.pack_model(small, jax.device_get(params))
    before, after = (
        np.mean((x.apply(x.params, batches[0]) - batches[0]) ** 2) for x in (small, trained)
    )
    assert after < 0.6 * before
