"""Routers of experts in their usual spellings, and layers that only resemble one."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer
from gossamer.core.quantization._tracing.routers import find_routers

from ....arrays import draw
from ....logs import logs_nothing
from ..formats.q4_0_cases import by_gguf

WIDTH, EXPERTS, VOCABULARY = 256, 4, 8
SHAPES = {
    "router": (WIDTH, EXPERTS),
    "experts": (EXPERTS, WIDTH, WIDTH),
    "table": (VOCABULARY, WIDTH),
    "head": (WIDTH, VOCABULARY),
    **{name: (WIDTH, WIDTH) for name in "abcd"},
}
X = draw(16, WIDTH)
PARAMS = {name: draw(*SHAPES[name], seed=1) / 16 for name in ("router", "experts")}


def find(function, shapes=SHAPES):
    params = {name: jax.ShapeDtypeStruct(shape, jnp.float32) for name, shape in shapes.items()}
    return find_routers(jax.make_jaxpr(function)(params, X), sorted(params))


def scatter(shares, chosen):
    return (jax.nn.one_hot(chosen, EXPERTS) * shares[..., None]).sum(1)


def top_k_first(scores):
    best, chosen = jax.lax.top_k(scores, 2)
    return scatter(jax.nn.softmax(best), chosen)


def sigmoid_with_bias(scores):
    shares = jax.nn.sigmoid(scores)
    _, chosen = jax.lax.top_k(shares + np.float32([[0, 0.1, 0.2, 0.3]]), 2)
    return scatter(jnp.take_along_axis(shares, chosen, 1), chosen)


# From scores [tokens, experts] to gates of the same shape.
GATES = {
    "top_k first": top_k_first,
    "softmax first": lambda scores: scatter(*jax.lax.top_k(jax.nn.softmax(scores), 2)),
    "sigmoid with a bias": sigmoid_with_bias,
    "argmax": lambda scores: jax.nn.one_hot(scores.argmax(1), EXPERTS),
    "argsort": lambda scores: jax.nn.one_hot(jnp.argsort(scores)[:, -2:], EXPERTS).sum(1),
    "threshold": lambda scores: jnp.where(scores >= jnp.sort(scores)[:, -2:-1], scores, 0),
    "maximum": lambda scores: jnp.float32(scores == scores.max(1, keepdims=True)),
    "sampled": lambda x: jax.nn.one_hot(jax.random.categorical(jax.random.key(0), x), EXPERTS),
}


def mixture(params, x, gate=top_k_first):
    outputs = jnp.einsum("ti,eio->teo", x, params["experts"])
    return jnp.einsum("te,teo->to", gate(x @ params["router"]), outputs)


def ragged(params, x):
    chosen = (x @ params["router"]).argmax(1)
    sizes = jnp.bincount(chosen, length=EXPERTS)
    return jax.lax.ragged_dot(x[jnp.argsort(chosen)], params["experts"], sizes)


def gathered(params, x):
    def one_token(x):
        return params["experts"][(params["router"].T @ x).argmax()] @ x

    return jax.vmap(one_token)(x)


def dispatched(params, x):
    slots = top_k_first(x @ params["router"])[..., None] * jnp.eye(len(x))[:, None]
    outputs = jnp.einsum("eci,eio->eco", jnp.einsum("tec,ti->eci", slots, x), params["experts"])
    return jnp.einsum("tec,eco->to", slots, outputs)


def experts_choose(params, x):
    _, tokens = jax.lax.top_k((x @ params["router"]).T, 4)
    return jnp.zeros_like(x).at[tokens].add(x[tokens] @ params["experts"])


def separate(params, x):
    gates = top_k_first(x.astype(jnp.bfloat16) @ params["router"].astype(jnp.bfloat16))
    return sum(gates[:, n, None] * jnp.tanh(x @ params[name]) for n, name in enumerate("abcd"))


def switched(params, x):
    branches = [lambda x, name=name: x @ params[name] for name in "abcd"]
    return jax.lax.switch((x.mean(0) @ params["router"]).argmax(), branches, x)


def sharded(params, x):
    mesh = jax.make_mesh((2,), ("data",), (jax.sharding.AxisType.Auto,))
    specs = {"in_specs": (jax.P(), jax.P("data")), "out_specs": jax.P("data")}
    return jax.shard_map(mixture, mesh=mesh, **specs)(params, x)


@pytest.mark.parametrize("gate", GATES)
def test_each_way_to_choose_is_found(gate):
    assert find(functools.partial(mixture, gate=GATES[gate])) == ["router"]


@pytest.mark.parametrize(
    "function", [ragged, gathered, dispatched, experts_choose, separate, switched, sharded]
)
def test_each_way_to_apply_experts_is_found(function):
    assert find(function) == ["router"]


JOINED = {
    "reshaped weights": lambda gates, x, experts: jnp.einsum(
        "te,ti,eio->to", gates, x, experts.reshape(EXPERTS, WIDTH, WIDTH)
    ),
    "reshaped outputs": lambda gates, x, experts: (
        gates[..., None] * (x @ experts.T).reshape(-1, EXPERTS, WIDTH)
    ),
    "sliced weights": lambda gates, x, experts: sum(
        gates[:, n, None] * (x @ part) for n, part in enumerate(jnp.split(experts, EXPERTS))
    ),
    "repeated gates": lambda gates, x, experts: jnp.repeat(gates, WIDTH, 1) * (x @ experts.T),
}


@pytest.mark.parametrize("name", JOINED)
def test_experts_in_one_matrix_reveal_their_router(name):
    def function(params, x):
        return JOINED[name](top_k_first(x @ params["router"]), x, params["experts"])

    assert find(function, SHAPES | {"experts": (EXPERTS * WIDTH, WIDTH)}) == ["router"]


def test_scanned_layers_with_attention_name_only_their_router():
    @jax.checkpoint
    def layer(x, params):
        x += jax.nn.softmax(x @ params["a"] @ (x @ params["b"]).T) @ x @ params["c"]
        return x + jax.jit(mixture)(params, jax.nn.standardize(x)), None

    def model(params, x):
        layers = {name: x for name, x in params.items() if name != "head"}
        return (jax.lax.scan(layer, x, layers)[0] @ params["head"]).argmax(1)

    stacked = {name: (3, *shape) for name, shape in SHAPES.items()} | {"head": SHAPES["head"]}
    assert find(model, stacked) == ["router"]


def deep(params, x):
    """Uses a stack of as many layers as the output layer "router" has classes."""
    return jax.lax.scan(lambda x, weight: (x + x @ weight, None), x, params["experts"])[0]


def classifier(params, x):
    logits = deep(params, x) @ params["router"]
    return jnp.take_along_axis(logits, logits.argmax(1, keepdims=True), 1), jax.lax.top_k(logits, 2)


def generation(params, x):
    def step(state, _):
        best, tokens = jax.lax.top_k(state @ params["head"], 2)
        token = jnp.take_along_axis(tokens, best.argmax(1, keepdims=True), 1)[:, 0]
        embedded = params["table"][token] + jax.nn.one_hot(token, VOCABULARY) @ params["table"]
        return jax.nn.sigmoid(state @ params["a"]) * deep(params, embedded), token

    return jax.lax.scan(step, x, length=3)


def beam_search(params, x):
    def step(carry):
        count, state = carry
        state = deep(params, state)
        _, best = jax.lax.top_k((state @ params["router"]).ravel(), len(x))
        return count + 1, state[best // EXPERTS]

    return jax.lax.while_loop(lambda carry: carry[0] < 3, step, (0, x))


def sparse_attention(params, x):
    scores = (x @ params["a"]) @ (x @ params["b"]).T
    best, keys = jax.lax.top_k(scores, EXPERTS)
    values = (x @ params["c"])[keys]
    return deep(params, jnp.einsum("tk,tki->ti", jax.nn.softmax(best), values))


def detector(params, x):
    features = x @ params["a"]
    _, proposals = jax.lax.top_k((features @ params["router"]).max(1), 4)
    return deep(params, features[proposals]), (features @ params["b"])[proposals]


def codebook(params, x):
    return deep(params, params["table"][(x @ params["table"].T).argmax(1)])


def sparse_features(params, x):
    hidden = x @ params["a"]
    return (hidden >= jax.lax.top_k(hidden, 8)[0][:, -1:]) * (x @ params["b"]) @ params["c"]


def soft_mixture(params, x):
    return mixture(params, x, jax.nn.softmax)


@pytest.mark.parametrize(
    "function",
    [
        *(classifier, generation, beam_search, sparse_attention),
        *(detector, codebook, sparse_features, soft_mixture),
    ],
)
def test_near_misses_are_no_routers(function):
    assert find(function) == []


class LinenMixture(nn.Module):
    @nn.compact
    def __call__(self, x):
        gates = top_k_first(nn.Dense(EXPERTS, name="gate")(x))
        return sum(gates[:, n, None] * nn.Dense(8)(x) for n in range(EXPERTS))


class NnxMixture(nnx.Module):
    def __init__(self):
        self.router, self.experts = nnx.Param(PARAMS["router"]), nnx.Param(PARAMS["experts"])

    def __call__(self, x):
        return mixture({"router": self.router[...], "experts": self.experts[...]}, x)


@pytest.mark.release
def test_quantize_sends_each_token_to_the_experts_of_the_float_model():
    def route(params, x):
        return mixture(params, x), top_k_first(x @ params["router"])

    model = gossamer.quantize(route)
    with logs_nothing():
        _, gates = jax.jit(model)(PARAMS, X)
    np.testing.assert_allclose(gates, route(PARAMS, X)[1], atol=1e-5)  # sums of 256 terms
    assert gossamer.pack_model(model, PARAMS).report.bits == {"router": 32, "experts": 4}


@pytest.mark.release
def test_an_output_layer_and_a_router_with_a_rule_of_its_own_are_quantized():
    (catch_all,) = gossamer.q4_0().weights
    named = gossamer.Policy((("router", catch_all[1]), catch_all))
    for model in gossamer.quantize(classifier, gossamer.q4_0()), gossamer.quantize(mixture, named):
        jax.eval_shape(model, PARAMS, X)
        assert gossamer.pack_model(model, PARAMS).report.bits == {"router": 4, "experts": 4}


@pytest.mark.release
def test_linen_and_straight_through_leave_the_router_in_float():
    model = gossamer.quantize(LinenMixture(), gossamer.q4_0())
    shapes = jax.eval_shape(model.init, jax.random.key(0), X)
    bits = gossamer.pack_model(model, jax.tree.map(lambda x: draw(*x.shape), shapes)).report.bits
    assert (bits["params/gate/kernel"], bits["params/Dense_0/kernel"]) == (32, 4)

    tx = gossamer.straight_through(optax.sgd(0.1), mixture, X, policy=gossamer.q4_0())
    assert gossamer.pack_model(tx, tx.init(PARAMS)).report.bits == {"router": 32, "experts": 4}


@pytest.mark.release
@pytest.mark.parametrize("transform", [lambda function: function, nnx.jit], ids=["eager", "jit"])
def test_the_first_call_of_an_nnx_module_leaves_the_router_in_float(transform):
    model = gossamer.quantize(NnxMixture(), gossamer.q4_0())
    served = PARAMS | {"experts": np.stack([by_gguf(x) for x in PARAMS["experts"]])}
    expected = mixture(served, X)  # first, so that JAX has cached each operation
    outputs = transform(lambda model: model(X))(model)
    np.testing.assert_allclose(outputs, expected, atol=1e-4)  # sums of 256 terms
    assert gossamer.pack_model(model).report.bits == {"router": 32, "experts": 4}


@pytest.mark.release
def test_calibration_leaves_the_router_in_float():
    params = PARAMS | {"experts": PARAMS["experts"][..., :2]}  # so the router is a third of all
    options = {"compare": False, "mixed": False, "show_progress": False}
    calibrate = functools.partial(gossamer.quantize_pretrained, mixture, params, [X, X], **options)
    with logs_nothing():
        small = calibrate(policy=gossamer.q4_0())
        assert calibrate(weight_bits=8).report.bits == {"router": 32, "experts": 8}
    assert small.report.bits == {"router": 32, "experts": 4}
    np.testing.assert_array_equal(gossamer.quantized_weights(small)["router"], params["router"])
