"""`pack_model` refuses lost batch statistics, logs doubtful ones, and packs all others."""

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer import vision

from ....arrays import draw
from ....logs import logs, logs_nothing

X, KERNEL = draw(8, 64), draw(64, 64, seed=1) / 8


def standardized(params, x):
    return ((x - params["own"]["mean"]) / params["own"]["scale"][None]) @ params["kernel"]


def prototypes(params, x):
    distances = (x @ params["kernel"])[:, None] - params["own"]["mean"][None]
    return -jnp.mean((distances / params["own"]["scale"][None, None]) ** 2, axis=-1)


def gaussian_policy(params, x):
    return (x @ params["kernel"] @ params["own"]["mean"]) * params["own"]["scale"][None]


@pytest.mark.release
@pytest.mark.parametrize(
    ("function", "mean"), [(standardized, X[:1]), (prototypes, X), (gaussian_policy, KERNEL)]
)
def test_an_array_named_mean_is_packed_quietly(function, mean):
    params = {"kernel": KERNEL, "own": {"mean": mean, "scale": np.ones(64, np.float32)}}
    model = gossamer.quantize(function, activation_bits=32)
    expected = jax.jit(model)(params, X)
    with logs_nothing():
        packed = gossamer.pack_model(model, params)
    np.testing.assert_allclose(packed(X), expected, atol=1e-5)  # sums of 64 terms


@pytest.mark.release
def test_statistics_left_in_a_split_state_are_logged_and_the_remedy_works(nnx):
    rngs = nnx.Rngs(0)
    layers = nnx.Linear(64, 32, rngs=rngs), nnx.BatchNorm(32, momentum=0.5, rngs=rngs)
    model = nnx.Sequential(*layers)
    graph, params, initial = nnx.split(model, nnx.Param, ...)
    tx = gossamer.straight_through(
        optax.sgd(0.1), lambda params, x: nnx.merge(graph, params, initial, copy=True)(x), X
    )
    state = tx.init(params)
    trained = nnx.merge(graph, params, initial, copy=True)
    trained(X)
    statistics = nnx.state(trained, nnx.BatchStat)

    with logs(match=r"initial values: layers/1/mean.*nnx\.update"):
        gossamer.pack_model(tx, state, module=model)
    nnx.update(model, statistics)
    with logs_nothing():
        packed = gossamer.pack_model(tx, state, module=model)
    np.testing.assert_array_equal(packed.params["layers/1/mean"], trained.layers[1].mean[...])


def make_network(nnx, use="batch", **options):
    """A layer whose batch norm uses each "batch", or does so "always" or by a "flag" of its call.

    It may also be "frozen" in its call, or be "unused".
    """

    class Network(nnx.Module):
        def __init__(self):
            self.dense = nnx.Linear(64, 32, rngs=nnx.Rngs(0))
            self.norm = nnx.BatchNorm(32, rngs=nnx.Rngs(0), **options)

        def __call__(self, x, train=True):
            y = self.dense(x)
            modes = {"batch": None, "frozen": True, "always": False, "flag": not train}
            return y if use == "unused" else self.norm(y, use_running_average=modes[use])

    return Network()


def train_only_parameters(nnx, plain, method, has_run=False):
    """Takes a step that drops the statistics; returns its outputs, and a call of `pack_model`."""
    model = gossamer.quantize(plain, activation_bits=32) if method == "quantize" else plain
    if has_run:
        nnx.jit(lambda model: model(X))(model)
    graph, params, rest = nnx.split(model, nnx.Param, ...)

    def apply(params, x):
        return nnx.merge(graph, params, rest, copy=True)(x)

    tx = optax.adamw(0.01, weight_decay=0.1)
    tx = tx if method == "quantize" else gossamer.straight_through(tx, apply, X)

    @jax.jit
    def step(params, state):
        gradients = jax.grad(lambda params: jnp.sum(apply(params, X) * X[:, :32]))(params)
        updates, state = tx.update(gradients, state, params)
        params = optax.apply_updates(params, updates)
        return params, state, apply(params, X)

    params, state, outputs = step(params, tx.init(params))
    nnx.update(model, params)
    if method == "quantize":
        return outputs, lambda: gossamer.pack_model(model)
    return outputs, lambda: gossamer.pack_model(tx, state, module=model)


@pytest.mark.release
@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("quantize", {}),
        ("quantize", {"use_bias": False, "use_scale": False}),
        ("quantize", {"use": "flag"}),
        ("straight_through", {}),
        ("straight_through", {"use": "flag"}),
    ],
)
@pytest.mark.parametrize("has_run", [False, True], ids=["initial", "after a forward pass"])
def test_statistics_that_training_dropped_are_refused(nnx, method, options, has_run):
    _, pack = train_only_parameters(nnx, make_network(nnx, **options), method, has_run)
    with pytest.raises(ValueError, match=r"statistics of norm were never updated.*nnx\.update"):
        pack()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["quantize", "straight_through"])
@pytest.mark.parametrize(
    "options",
    [{"use_running_average": True}, {"use": "frozen"}, {"use": "unused"}, {"use": "always"}],
    ids=str,
)
def test_a_frozen_or_unused_norm_is_packed_with_its_initial_statistics(nnx, method, options):
    expected, pack = train_only_parameters(nnx, make_network(nnx, **options), method)
    small = pack()
    found = jax.jit(small.apply)(small.params, X)
    np.testing.assert_allclose(found, expected, atol=1e-5)  # sums of 64 terms


def predict(model, state):
    return jax.vmap(model, (0, None), (0, None), axis_name="batch")(X, state)


@pytest.mark.release
@pytest.mark.parametrize("mode", ["batch", "ema"])
def test_the_first_state_of_a_trained_equinox_module_is_refused(mode):
    def make():
        linear = eqx.nn.Linear(64, 32, key=jax.random.key(0))
        return eqx.nn.Sequential([linear, eqx.nn.BatchNorm(32, "batch", mode=mode)])

    @eqx.filter_jit
    @eqx.filter_grad(has_aux=True)
    def differentiate(model, state):
        y, state = predict(model, state)
        return jnp.sum(y * X[:, :32]), state

    plain, first = eqx.nn.make_with_state(make)()
    model = gossamer.quantize(plain)
    _, before = eqx.filter_jit(predict)(model, first)  # a forward pass before training
    gradients, last = differentiate(model, before)
    model = eqx.apply_updates(model, gradients)
    for dropped in first, before:
        with pytest.raises(ValueError, match=r"layers/1 were never updated.*last `State`"):
            gossamer.pack_model(model, dropped)
    gossamer.pack_model(model, last)
    # The weights alone need no statistics.
    assert gossamer.round_weights(model).layers[0].weight.shape == (32, 64)


@pytest.mark.release
def test_an_equinox_module_that_always_uses_its_batch_is_packed():
    class Network(eqx.Module):
        dense: eqx.nn.Linear
        norm: eqx.nn.BatchNorm

        def __call__(self, x, state):
            return self.norm(self.dense(x), state, inference=False)

    dense = eqx.nn.Linear(64, 32, key=jax.random.key(0))
    plain, state = eqx.nn.make_with_state(Network)(
        dense, eqx.nn.BatchNorm(32, "batch", mode="batch")
    )
    model = gossamer.quantize(plain, activation_bits=32)
    model = eqx.tree_at(lambda model: model.norm.bias, model, jnp.asarray(X[0, :32]))  # as trained
    expected, _ = eqx.filter_jit(predict)(model, state)
    small = gossamer.pack_model(model, state)
    found, _ = eqx.filter_jit(predict)(small.module, small.state)
    np.testing.assert_allclose(found, expected, atol=1e-5)  # sums of 64 terms


@pytest.mark.release
@pytest.mark.parametrize("keeps", [False, True])
def test_statistics_that_are_arguments_of_the_step_are_packed_only_if_kept(nnx, keeps):
    model = gossamer.quantize(make_network(nnx), activation_bits=32)
    model.norm(X[:, :32])
    graph, params, rest = nnx.split(model, nnx.Param, ...)

    def loss(params, rest):
        copy = nnx.merge(graph, params, rest, copy=True)
        return copy(X).var(), nnx.state(copy, nnx.BatchStat)

    _, statistics = jax.jit(jax.grad(loss, has_aux=True))(params, rest)
    if keeps:
        nnx.update(model, statistics)
    else:
        with pytest.raises(ValueError, match=r"never updated in training.*inference mode"):
            gossamer.pack_model(model)
        model.eval()
    np.testing.assert_array_equal(
        gossamer.pack_model(model).params["norm/mean"], model.norm.mean[...]
    )


class Normalized(nn.Module):
    @nn.compact
    def __call__(self, x, train=False):
        return nn.BatchNorm(use_running_average=not train)(nn.Dense(32)(x))


def draw_variables():
    variables = jax.jit(Normalized().init)(jax.random.key(0), X)
    return variables | {"batch_stats": {"BatchNorm_0": {"mean": X[0, :32], "var": X[1, :32] ** 2}}}


@pytest.mark.slow
@pytest.mark.parametrize("way", ["module", "another module", "function", "packed"])
def test_linens_statistics_are_in_the_file_or_packing_fails(way, tmp_path):
    variables = draw_variables()
    model = gossamer.quantize(Normalized().apply if way == "function" else Normalized())
    expected = jax.jit(model if way == "function" else model.apply)(variables, X)
    if way == "another module":
        model = gossamer.quantize(Normalized())
    elif way == "packed":
        model = gossamer.pack_model(model, variables)
        variables = gossamer.trainable(model.params)
    with pytest.raises(ValueError, match=r'"batch_stats" was not passed'):
        gossamer.pack_model(model, {"params": variables["params"]})
    gossamer.pack_model(model, variables).save(tmp_path / "packed")
    small = gossamer.load_pretrained(tmp_path / "packed", Normalized())
    np.testing.assert_allclose(
        small(X), expected, rtol=1e-4, atol=1e-5
    )  # divided by small variances


@pytest.mark.slow
@pytest.mark.parametrize(("train", "is_compiled"), [(False, False), (True, False), (True, True)])
def test_straight_through_needs_linens_statistics(train, is_compiled):
    model, variables = Normalized(), draw_variables()
    statistics = {"batch_stats": variables["batch_stats"]}

    def apply(params, x):
        return model.apply({"params": params} | statistics, x, train, mutable="batch_stats")

    if is_compiled:  # as for an evaluation of the float model
        apply = jax.jit(apply)
        apply(variables["params"], X)
    tx = gossamer.straight_through(optax.sgd(0.1), apply, X)
    state = tx.init(variables["params"])
    for options in {}, {"module": model}:
        with pytest.raises(ValueError, match=r'variables=\{"batch_stats"'):
            gossamer.pack_model(tx, state, **options)
    small = gossamer.pack_model(tx, state, module=model, variables=statistics)
    np.testing.assert_array_equal(small.params["batch_stats"]["BatchNorm_0"]["mean"], X[0, :32])


@pytest.mark.slow
@pytest.mark.parametrize("is_input", [False, True])
@pytest.mark.parametrize("is_jitted", [False, True])
def test_the_statistics_of_a_teacher_are_not_needed(is_input, is_jitted):
    teacher = draw_variables()
    teach = jax.jit(Normalized().apply) if is_jitted else Normalized().apply

    def loss(params, x, teacher=teacher):
        return ((x @ params["kernel"])[:, :32] - teach(teacher, x)).var()

    tx = gossamer.straight_through(optax.sgd(0.1), loss, X, *[teacher] * is_input)
    assert gossamer.pack_model(tx, tx.init({"kernel": KERNEL})).report.bits == {"kernel": 4}


@pytest.mark.release
def test_a_named_policy_needs_the_statistics_too():
    model = gossamer.quantize(vision.create("resnet18", 2, width=0.1), "int4")
    shapes = jax.eval_shape(model.init, jax.random.key(0), draw(1, 8, 8, 3))
    with pytest.raises(ValueError, match=r'"batch_stats" was not passed'):
        gossamer.pack_model(model, {"params": shapes["params"]})
