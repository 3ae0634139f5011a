"""Under `per_node`, `diloco` orthogonalizes the matrices that the step multiplies with."""

import functools

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from optax.contrib import MuonDimensionNumbers as Axes

import gossamer
from gossamer.core.wire import notes

from ...logs import logs
from .programs import make_mesh

ARRAYS = {  # the shape, and the matrices that `loss` multiplies with
    "layers/layers_0/wi": ((32, 3, 64), Axes((0,), (2,))),  # a scanned pattern of layers
    "layers/layers_0/wo": ((64, 3, 32), Axes((0,), (2,))),
    "q_einsum": ((4, 32, 8), Axes((1,), (0, 2))),  # heads first
    "v_proj": ((8, 2, 16), Axes((0,), (1, 2))),  # [rank, heads, size]
    "head": ((32, 200), None),
}
MATRICES = {
    "Muon takes matrices of 32 x 64, 3 in each of layers/layers_*/wi",
    "Muon takes matrices of 64 x 32, 3 in each of layers/layers_*/wo",
    "Muon takes matrices of 32 x 32, 1 in each of q_einsum",
    "Muon takes matrices of 8 x 32, 1 in each of v_proj",
    "AdamW takes head",
}
DRAW = np.random.default_rng(0).normal
PARAMS = {name: DRAW(0, 1 / 8, shape).astype("f4") for name, (shape, _) in ARRAYS.items()}
BATCH = DRAW(size=(256, 32)).astype("f4")


def loss(params, x):
    wi, wo, query, adapter, head = (params[name] for name in ARRAYS)
    layer = jax.checkpoint(lambda x, w: (x + jnp.tanh(x @ w[0]) @ w[1], None))
    x, _ = jax.lax.scan(layer, x, (wi.swapaxes(0, 1), wo.swapaxes(0, 1)))
    x += jnp.tanh(jnp.einsum("bd,ndh->bnh", x, query)).reshape(x.shape)
    x += jnp.einsum("br,rnh->bnh", x[:, :8], adapter).reshape(x.shape)
    return jax.nn.logsumexp(x @ head, -1).mean()


def build(loss, params, optimizer=None, wrap=lambda step: step, **options):
    """Returns a jitted step, and its arguments."""
    mesh = make_mesh(2)
    tx = gossamer.across_nodes(optimizer or gossamer.diloco(1e-2), mesh)

    def update(params, state, batch):
        updates, state = tx.update(jax.grad(loss)(params, batch), state, params)
        return optax.apply_updates(params, updates), state

    step = gossamer.per_node(wrap(update), mesh, **{"batch": 2} | options)
    return jax.jit(step), (params, tx.init(params), BATCH)


def list_matrices(step, arguments):
    """Returns the lines of the traffic report about Muon and AdamW, without compiling."""
    facts = notes.read(step.trace(*arguments).jaxpr.jaxpr)
    return {x.what for x in facts if isinstance(x, notes.Difference) and " takes " in x.what}


@pytest.mark.release
def test_first_update_matches_that_with_explicit_axes():
    def first_update(**options):
        step, arguments = build(loss, PARAMS, gossamer.diloco(1e-2, **options))
        return jax.device_get(gossamer.mean_model(*step(*arguments)))

    explicit = first_update(matrix_axes=lambda name, _: ARRAYS[name][1])
    chex.assert_trees_all_close(first_update(), explicit, atol=1e-6)


def two_steps_in_a_scan(update):
    def step(params, state, batch):
        def advance(carry, _):
            return update(*carry, batch), None

        return jax.lax.scan(advance, (params, state), length=2)[0]

    return step


def with_own_examples(update):
    def step(params, state, batch):
        return update(params, state, jax.random.normal(jax.random.key(state.node_steps), (8, 32)))

    return step


def penalized(params, x):  # whose first product with `v_proj` is not the model's
    gram = jnp.einsum("rnh,rng->hg", params["v_proj"], params["v_proj"])
    return gram.mean() + loss(params, x)


INJECTED = optax.inject_hyperparams(gossamer.diloco, static_args=("sync_every", "bits"))
STEPS = {
    "jit": {"wrap": jax.jit},
    "scan": {"wrap": two_steps_in_a_scan},
    "local_batch": {"local_batch": True},
    "no_batch": {"wrap": with_own_examples, "batch": None},
    "penalty": {"loss": penalized},
    "injected": {"optimizer": INJECTED(1e-2)},
    "accumulated": {"optimizer": optax.MultiSteps(gossamer.diloco(1e-2), 2)},
    "clipped": {"optimizer": optax.chain(optax.clip_by_global_norm(1.0), gossamer.diloco(1e-2))},
}


@pytest.mark.release
@pytest.mark.parametrize("name", STEPS)
def test_matrices_are_found_in_any_step(name, caplog):
    assert list_matrices(*build(**{"loss": loss, "params": PARAMS} | STEPS[name])) == MATRICES
    assert "diloco" not in caplog.text


@pytest.mark.release
@pytest.mark.parametrize("policy", [gossamer.low_bits(4, 8), gossamer.q4_0()], ids=["w4a8", "q4_0"])
def test_matrices_are_found_in_a_quantized_model(policy):
    quantized = gossamer.quantize(loss, policy)
    assert list_matrices(*build(quantized, PARAMS)) == MATRICES
    found = gossamer.find_matrices(PARAMS, quantized, BATCH)
    assert all(found(name, shape) == axes for name, (shape, axes) in ARRAYS.items())


@pytest.mark.release
@pytest.mark.parametrize("key", ["annotated", "unboxed", "experts"])
def test_one_einsum_over_all_experts_does_not_join_them(key):
    def mixture(params, x):
        weights = nn.unbox(params)[key]
        hidden = jax.nn.relu(jnp.einsum("bd,edf->bef", x, weights["wi"]))
        return jnp.einsum("bef,efd->bd", hidden, weights["wo"]).var()

    wi, wo = np.ones((4, 32, 64), "f4"), np.ones((4, 64, 32), "f4")
    if key != "experts":
        wi, wo = (nn.Partitioned(x, ("exp", None, None)) for x in (wi, wo))
    step, (params, state, batch) = build(mixture, {key: {"wi": wi, "wo": wo}})
    params = nn.unbox(params) if key == "unboxed" else params
    assert list_matrices(step, (params, state, batch)) == {
        f"Muon takes matrices of 32 x 64, 4 in each of {key}/wi",
        f"Muon takes matrices of 64 x 32, 4 in each of {key}/wo",
    }


@pytest.mark.release
def test_members_of_an_ensemble_stay_apart_and_heads_do_not():
    def model(params, x):
        critics, attention = params["critics"], params["attention"]
        heads = jnp.tanh(jnp.einsum("bd,ndh->bnh", x, attention["q"]))
        x = jnp.einsum("bnh,nhd->bd", heads, attention["o"])
        return jax.vmap(lambda w: jnp.tanh(x @ w["first"]) @ w["second"])(critics).var()

    first, second = np.ones((4, 32, 16), "f4"), np.ones((4, 16, 32), "f4")
    params = {"critics": {"first": first, "second": second}, "attention": {"q": first, "o": second}}
    assert list_matrices(*build(model, params)) == {
        "Muon takes matrices of 32 x 16, 4 in each of critics/first",
        "Muon takes matrices of 16 x 32, 4 in each of critics/second",
        "Muon takes matrices of 32 x 64, 1 in each of attention/q",
        "Muon takes matrices of 64 x 32, 1 in each of attention/o",
    }


def language_model(params, x):
    x = params["words"][jnp.argmax(x, -1)]
    x, _ = jax.lax.scan(lambda x, gain: (x * gain[None], None), x, params["gains"])
    return jax.nn.logsumexp(jnp.tanh(x @ params["hidden"]) @ params["last"], -1).mean()


def language_params(num_outputs):
    shapes = {"words": (32, 16), "gains": (8, 16), "hidden": (16, 16), "last": (16, num_outputs)}
    return {name: np.ones(shape, "f4") for name, shape in shapes.items()}


@pytest.mark.release
def test_arrays_that_would_change_their_optimizer_keep_it_and_are_logged():
    params = language_params(200)
    named = r"gains \(a stack of vectors\), last \(the output layer\), words \(an embedding table\)"
    with logs(match=f"{named}.*find_matrices") as caught:
        lines = list_matrices(*build(language_model, params))
    assert sum("uses Muon" in message for message in caught) == 1
    assert not any(line.startswith("AdamW") for line in lines)

    remedy = gossamer.diloco(
        1e-2, matrix_axes=gossamer.find_matrices(params, language_model, BATCH)
    )
    assert "AdamW takes gains, last, words" in list_matrices(*build(language_model, params, remedy))


@pytest.mark.release
def test_a_small_classifier_gets_a_notice_and_a_last_hidden_layer_nothing(caplog):
    def two_layers(reduce, params, x):
        return reduce(jnp.tanh(x @ params[0]) @ params[1], axis=-1).mean()

    params = [np.ones((32, 16), "f4"), np.ones((16, 10), "f4")]
    list_matrices(*build(functools.partial(two_layers, jnp.var), params))
    assert "diloco" not in caplog.text
    list_matrices(*build(functools.partial(two_layers, jax.nn.logsumexp), params))
    assert caplog.text.count("uses Muon for 1 (the output layer)") == 1
