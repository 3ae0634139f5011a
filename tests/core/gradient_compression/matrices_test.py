"""The matrices that are found in models of several kinds, and what Muon does with them."""

import chex
import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer
from gossamer.core.gradient_compression import whole_matrices
from gossamer.core.jax_tools import trees

from ...logs import logs
from ..mesh_nodes import programs

LAYERS, EXPERTS, WIDTH, WIDE, VOCABULARY = 12, 8, 16, 32, 64
TOKENS = jax.ShapeDtypeStruct((10,), jnp.int32)


def describe(shapes):
    return {name: jax.ShapeDtypeStruct(shape, jnp.float32) for name, shape in shapes.items()}


def read(weights, *model):
    matrix_axes = gossamer.find_matrices(weights, *model)
    arrays = [(name, x) for name, x in trees.named_leaves(weights) if hasattr(x, "shape")]
    return {name: axes for name, x in arrays if (axes := matrix_axes(name, x.shape))}


def test_a_scanned_model_whose_names_tell_nothing():
    def loss(weights, tokens):
        @jax.checkpoint
        def layer(x, w):
            heads = jnp.einsum("td,dhk->thk", x * w["gain"][None], w["a"].astype(jnp.bfloat16))
            x += heads.reshape(len(x), -1) @ w["b"].reshape(-1, WIDTH)
            return x + jnp.einsum("etd,efd->tf", jnp.stack([x] * EXPERTS), w["shared"]), None

        x = weights["table"][tokens] + weights["places"]
        stacked = {x: jnp.moveaxis(weights[x], 1, 0) for x in ("gain", "a", "b", "shared")}
        x, _ = jax.lax.scan(layer, x, stacked)
        x = jnp.einsum("etd,edf->etf", jnp.stack([x] * EXPERTS), weights["batched"]).sum(0)
        x = jax.lax.ragged_dot(x, weights["ragged"], tokens[:EXPERTS])
        x = jnp.einsum("td,tdf->tf", x, weights["chosen"][tokens])
        for index in range(2):
            x = x @ weights["indexed"][index].T
        return (x @ weights["last"]).mean()

    shapes = {
        "table": (VOCABULARY, WIDTH),
        "places": (10, WIDTH),
        "gain": (WIDTH, LAYERS),
        "a": (WIDTH, LAYERS, 4, 8),
        "b": (4, LAYERS, 8, WIDTH),
        "shared": (EXPERTS, LAYERS, WIDTH, WIDTH),
        "batched": (EXPERTS, WIDTH, WIDE),
        "ragged": (EXPERTS, WIDE, WIDTH),
        "chosen": (EXPERTS, WIDTH, WIDTH),
        "indexed": (2, WIDTH, WIDTH),
        "last": (WIDTH, VOCABULARY),
    }
    assert read(describe(shapes), loss, TOKENS) == {
        "a": ((0,), (2, 3)),
        "b": ((0, 2), (3,)),
        "shared": ((0, 3), (2,)),
        **dict.fromkeys(["batched", "ragged", "chosen"], ((1,), (2,))),
        "indexed": ((2,), (1,)),
    }


@pytest.mark.slow
def test_modules_of_linen_nnx_and_equinox():
    linen, key = programs.LinenModel(is_annotated=True), jax.random.key(0)
    boxed = jax.eval_shape(linen.init, key, TOKENS)
    assert list(read(boxed, linen.apply, TOKENS).values()) == [((1,), (2,))]
    # Trainers take the boxes off between `init` and the step.
    matrix_axes = gossamer.find_matrices(boxed, linen.apply, TOKENS)
    assert sum(bool(matrix_axes(x, y.shape)) for x, y in trees.named_leaves(nn.unbox(boxed))) == 1
    with pytest.raises(ValueError, match="has seen no kernel of shape"):
        matrix_axes("kernel", (WIDTH, WIDTH))

    def convolutions():
        rngs = nnx.Rngs(0)
        depthwise = nnx.Conv(WIDTH, WIDTH, 9, feature_group_count=WIDTH, rngs=rngs)
        last = nnx.Linear(WIDTH, WIDTH, rngs=rngs)
        return nnx.Sequential(nnx.Conv(4, WIDTH, 3, rngs=rngs), depthwise, last)

    found = read(nnx.eval_shape(convolutions), lambda net, x: net(x), np.ones((2, 9, 4), "f4"))
    assert found == {"layers/0/kernel/value": ((0, 1), (2,))}

    mlp = eqx.filter_eval_shape(eqx.nn.MLP, WIDTH, WIDTH, WIDE, 1, key=key)
    found = read(mlp, lambda net, x: jax.vmap(net)(x), np.ones((2, WIDTH), "f4"))
    assert found == {"layers/0/weight": ((1,), (0,))}


def test_without_a_model_annotations_and_names_decide():
    def annotated(shape, *names):
        return nn.Partitioned(jax.ShapeDtypeStruct(shape, jnp.float32), names)

    weights = {
        "experts": annotated((EXPERTS, LAYERS, WIDTH, WIDE), "exp", "layers", "embed", "mlp"),
        "gain": annotated((WIDTH, LAYERS), "norm", "layers"),
        "words": annotated((VOCABULARY, WIDTH), "vocab", "embed"),
        "blocks": describe({"g": (WIDTH, LAYERS), "up": (WIDTH, LAYERS, WIDE)}),
        "layers": [describe({"up": (WIDTH, WIDE), "conv": (9, 1, WIDE)})],
        "tok_emb": describe({"weight": (VOCABULARY, WIDTH)}),
    }
    assert read(weights) == {
        "experts/value": ((2,), (3,)),
        "blocks/up": ((0,), (2,)),
        "layers/0/up": ((0,), (1,)),
    }


@pytest.mark.release
def test_on_nodes_each_layer_moves_as_a_matrix_of_its_own_and_the_report_says_so(monkeypatch):
    monkeypatch.setattr(whole_matrices, "_ROUND_ELEMENTS", 1)  # so that the layers take turns
    draw, mesh = np.random.default_rng(0).normal, programs.make_mesh(2, 2)
    weights = {"layers": {"up": np.zeros((3, WIDE, WIDTH), "f4"), "gain": np.zeros((3, 8), "f4")}}
    rows = jax.tree.map(lambda x: draw(size=(2, *x.shape)).astype("f4"), weights)
    ours = gossamer.muloco(1.0, rate=1, matrix_axes=gossamer.find_matrices(weights))
    ours = gossamer.across_nodes(ours, mesh)

    def two_updates(optimizer, weights, state, rows):
        def update(state, power):
            gradient = jax.tree.map(lambda x: (x + power * x**2).mean(axis=0), rows)
            return optimizer.update(gradient, state, weights)[::-1]

        return jax.lax.scan(update, state, jnp.arange(2.0))[1]

    step = jax.jit(gossamer.per_node(lambda w, s, x: two_updates(ours, w, s, x), mesh, batch="x"))
    arguments = weights, ours.init(weights), rows
    found = step(*arguments)["layers"]["up"]
    reference = optax.contrib.muon(1.0, consistent_rms=0.2)
    alone = jax.vmap(lambda w, x: two_updates(reference, w, reference.init(w), x), (0, 1), 1)
    expected = jax.jit(alone)(weights["layers"]["up"], rows["layers"]["up"])
    # Newton-Schulz multiplies a rounding by up to 3.4^5 = 500.
    chex.assert_trees_all_close(*jax.device_get((found, expected)), atol=1e-5)
    assert gossamer.measure_traffic(step, *arguments, mesh=mesh).differences == (
        "AdamW takes layers/gain",
        "Muon takes matrices of 32 x 16, 3 in each of layers/up",
    )


def test_find_matrices_separates_annotated_experts_in_a_model_for_pmap():
    def mixture(weights, x):
        w = nn.unbox(weights)
        x -= jax.lax.pmean(x.mean(0, keepdims=True), ("batch", "model"))
        gates = jax.nn.softmax(x @ w["router"])
        hidden = jnp.einsum("td,edf->tef", x, w["wi"]) * gates[..., None]
        return jnp.einsum("tef,efd->td", hidden, w["wo"]) @ w["last"]

    shapes = {"wi": (EXPERTS, WIDTH, WIDE), "wo": (EXPERTS, WIDE, WIDTH)}
    weights = {x: nn.Partitioned(y, ("exp", None, None)) for x, y in describe(shapes).items()}
    others = describe({"router": (WIDTH, EXPERTS), "last": (WIDTH, VOCABULARY)})
    weights |= others | {"router": nn.Partitioned(others["router"], ("embed", "exp"))}
    assert read(weights, mixture, np.ones((4, WIDTH), "f4")) == {
        "router/value": ((0,), (1,)),
        "wi/value": ((1,), (2,)),
        "wo/value": ((1,), (2,)),
    }
    with pytest.raises(NameError, match="undefined"):
        read(weights, lambda weights: undefined)  # noqa: F821


ANNOTATED = {  # shapes that mislead, with the annotation and the matrices
    "wi": ((WIDE, 3, 64), ("embed", "moe_layers", "mlp"), ((0,), (2,))),
    "query": ((4, WIDE, 8), ("heads", "embed", "kv"), ((1,), (0, 2))),
}


def update_without_a_trace(optimizer, params):
    """Returns the first update of one replica, whose trainer unboxes the parameters."""
    state, plain = nn.unbox(optimizer.init(params)), nn.unbox(params)
    update = jax.vmap(lambda: optimizer.update(plain, state, plain)[0], 0, 0, "learner", 1)
    return jax.jit(update)()


@pytest.mark.release
def test_without_a_trace_diloco_reads_annotations_or_logs_its_guess(caplog):
    draw = np.random.default_rng(0).normal
    plain = {name: draw(size=shape).astype("f4") for name, (shape, _, _) in ANNOTATED.items()}
    boxed = {name: nn.Partitioned(plain[name], names) for name, (_, names, _) in ANNOTATED.items()}
    axes = {name: optax.contrib.MuonDimensionNumbers(*x) for name, (_, _, x) in ANNOTATED.items()}
    explicit = gossamer.diloco(1.0, matrix_axes=lambda name, _: axes[name])
    found = update_without_a_trace(gossamer.diloco(1.0), boxed)
    chex.assert_trees_all_close(found, update_without_a_trace(explicit, plain), atol=1e-6)
    assert not caplog.text

    guessing = gossamer.diloco(1.0)
    for _ in range(2):
        jax.eval_shape(lambda: update_without_a_trace(guessing, plain))
    assert caplog.text.count("has guessed the rows and columns of query, wi") == 1


@pytest.mark.slow
def test_an_annotated_stack_of_vectors_keeps_its_state_and_gets_a_warning():
    sinks = {"sinks": nn.Partitioned(np.ones((64, LAYERS), "f4"), (None, "layers"))}
    optimizer = gossamer.diloco(1.0)
    chex.assert_trees_all_equal(nn.unbox(optimizer.init(sinks)), optimizer.init(nn.unbox(sinks)))
    with logs(match=r"sinks \(a stack of vectors\)"):
        jax.eval_shape(lambda: update_without_a_trace(optimizer, sinks))
