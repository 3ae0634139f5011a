"""Sketches against gradients that are formed, text by text."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.jax_tools.trees import named_leaves
from gossamer.language.explanation import _index, _odds, _sketches
from gossamer.language.hub import bert

from ... import onnx_models
from ..hub import checkpoints

TEXTS = ["the soup was awful", "red car [SEP] old , old view", "fresh", "the music was dull ."]
LABELS = [0, 2, 1, 2]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return bert.load(checkpoints.write(tmp_path_factory.mktemp("tiny") / "model", layers=1))


@pytest.mark.release
def test_sketches_are_projected_gradients_of_the_log_odds(model):
    texts = model.tokenizer.encode_ids(TEXTS)
    sides = _sketches.fit_projections(model, texts, LABELS, size=3, damping=1.0)

    @jax.jit
    @jax.value_and_grad
    def odds(params, ids, segments, label):
        ids, segments = (jnp.pad(x, (0, 12 - len(x))) for x in (ids, segments))
        rows = {"ids": ids, "positions": jnp.arange(12) * (ids > 0), "segments": segments}
        p = jax.nn.softmax(model.network.apply({"params": params}, rows)[0])[label]
        return jnp.log(p / (1 - p))

    for number, factors in _sketches.factorize(model, sides, texts, LABELS):
        ids = np.pad(texts[number], (0, 12 - len(texts[number])))
        value, gradient = odds(model.params, ids, model.tokenizer.segments(ids), LABELS[number])
        named = dict(named_leaves(gradient))
        formed = [
            p.T @ np.vstack([named[f"{name}/kernel"], named[f"{name}/bias"]]) @ r
            for name, (p, r) in sorted(sides.items())
        ]
        assert len(formed) == 8
        np.testing.assert_allclose(factors.log_odds, value, atol=1e-4)  # 1 - p cancels
        np.testing.assert_allclose(factors.sketch(), np.ravel(formed), atol=1e-4)
        vector = np.random.default_rng(0).normal(size=np.size(formed))
        np.testing.assert_allclose(
            factors.token_scores(vector).sum(), factors.sketch() @ vector, 1e-5
        )


@pytest.mark.slow
def test_the_sketches_of_a_graph_are_those_of_its_gradients(tmp_path):
    folder = onnx_models.write_text_model(tmp_path / "model", "text")
    onnx_models.write_json(folder, "config.json", {"id2label": dict(enumerate("abc"))})
    model = bert.load_any(folder)
    texts = model.tokenizer.encode_ids(onnx_models.draw_texts(4))
    sides = _sketches.fit_projections(model, texts, LABELS, size=3, damping=1.0)
    nodes = {node.outputs[0]: node for node in model.network.function.graph.nodes}
    weights = [nodes[layer].inputs[1] for layer in sorted(sides)]
    assert len(weights) == 4

    def odds(params, ids, label):
        p = jax.nn.softmax(model.network.function(params, ids[None], 0 * ids[None] + 1)[0])[label]
        return jnp.log(p / (1 - p))

    for number, factors in _sketches.factorize(model, sides, texts, LABELS):
        gradient = jax.jit(jax.grad(odds))(model.params, texts[number], LABELS[number])
        for place, (name, (_, (p, r))) in enumerate(
            zip(weights, sorted(sides.items()), strict=True)
        ):
            formed = gradient[name] if name in gradient else gradient["keys"].T
            activations, deltas = (
                factors.activations[place] - p[-1],
                factors.deltas[place],
            )  # no bias
            np.testing.assert_allclose(activations.T @ deltas, p[:-1].T @ formed @ r, atol=1e-4)


@pytest.mark.release
def test_the_odds_of_several_labels_give_the_gradient_of_their_loss():
    logits, signs = (
        jnp.array([[2.0, -1.0, 0.5], [90.0, -95.0, -99.0]]),
        np.array([[1, 1, -1], [1, -1, -1]]),
    )
    odds, back = jax.vjp(lambda x: _odds.log_odds(x, signs, is_exclusive=False), logits)
    residuals = (signs > 0) - jax.nn.sigmoid(logits)
    np.testing.assert_allclose(back(jax.nn.sigmoid(-odds))[0], residuals, atol=1e-6)


@pytest.mark.release
def test_projections_whiten_the_inputs_of_a_layer(model):
    texts = model.tokenizer.encode_ids(TEXTS)
    p, _ = _sketches.fit_projections(model, texts, LABELS, size=20_000, damping=0.5)[
        "encoder/layer_0/query"
    ]
    encoder = jax.device_get(model.params["encoder"])
    x = np.vstack(
        [
            encoder["tokens"][ids[0]] + encoder["positions"][0] + encoder["segments"][0]
            for ids in texts  # in the only layer no other query than the first has a gradient
        ]
    )
    x = (x - x.mean(1, keepdims=True)) / x.std(1, keepdims=True)
    x = np.c_[x * encoder["norm"]["scale"] + encoder["norm"]["bias"], np.ones(len(x))]
    moment = x.T @ x / len(x)
    damped = moment + 0.5 * np.trace(moment) / len(moment) * np.eye(len(moment))
    root = np.linalg.cholesky(damped).T @ p
    np.testing.assert_allclose(root @ root.T, np.eye(len(moment)), atol=5 * (2 / 20_000) ** 0.5)


@pytest.mark.release
def test_the_index_gives_products_under_the_damped_second_moment(model, tmp_path):
    texts, recipe = model.tokenizer.encode_ids(TEXTS), _index.Recipe(size=4, damping=0.3)
    index = _index.open_index(tmp_path, "", model, texts, LABELS, recipe, lambda *_: None)
    x = _index.sketch(model, index.projections, texts, LABELS)[0].astype(float)
    damping = 0.3 * np.mean(np.sum(x**2, 1))
    wanted = x @ np.linalg.solve(np.eye(x.shape[1]) + x.T @ x / damping, x.T)
    found = index.products(index.whiten(x))
    np.testing.assert_allclose(found, wanted, atol=0.01 * wanted.max())  # of eight bits
    np.testing.assert_allclose(index.norms**2, np.diag(wanted), rtol=1e-4)
