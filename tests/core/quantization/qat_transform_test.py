"""`straight_through` trains as the straight-through estimator does."""

import functools

import equinox as eqx
import flax.serialization
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer
from gossamer.core.quantization import CHANNEL, Policy, fake_quantize, lsq, sawb
from gossamer.core.quantization.qat_transform import StraightThroughState

from ...arrays import draw
from .formats.q4_0_cases import by_gguf

X = draw(8, 64, seed=9)
PARAMS = {"kernel": draw(64, 32) / 8, "bias": draw(32, seed=1)}
STEPS = 4
# Steps sum products of numbers near 1 in other orders. A level of the grid is 3e-2.
close = functools.partial(np.testing.assert_allclose, atol=1e-5)


def apply(params, x):
    return jnp.tanh(x @ params["kernel"] + params["bias"][None])


def loss(params, x, apply=apply):
    return jnp.mean((apply(params, x) - x[:, :32]) ** 2)


def make_step(tx, loss=loss):
    def step(params, state, x):
        updates, state = tx.update(jax.grad(loss)(params, x), state, params)
        return optax.apply_updates(params, updates), state

    return step


def train(step, params, state, x=X):
    for _ in range(STEPS):
        params, state = jax.block_until_ready(step(params, state, x))
    return params, state


def wrap(optimizer):
    return gossamer.straight_through(optimizer, apply, X, policy=gossamer.q4_0())


def round_by_gguf(params):
    return params | {"kernel": by_gguf(params["kernel"])}


def test_it_trains_as_a_loop_that_takes_gradients_at_the_weights_of_gguf():
    tx = wrap(optax.chain(optax.add_decayed_weights(0.01), optax.sgd(2.0)))
    state = tx.init(PARAMS)
    params, state = train(jax.jit(make_step(tx)), gossamer.round_weights(tx, state), state)

    floats, find_gradients = PARAMS, jax.jit(jax.grad(loss))
    for _ in range(STEPS):
        gradients = jax.device_get(find_gradients(round_by_gguf(floats), X))
        floats = {name: w - 2.0 * (gradients[name] + 0.01 * w) for name, w in floats.items()}
    jax.tree.map(close, state.float_params, floats)
    jax.tree.map(close, params, round_by_gguf(floats))


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("kind", ["rotated", "masked"])
def test_it_trains_and_packs_as_a_model_with_that_policy(kind):
    if kind == "rotated":
        policy = gossamer.low_bits(activation_bits=32)
        network = gossamer.quantize(apply, policy)
        quantized = lambda params, x: network.apply(params, {}, x)  # noqa: E731
    else:
        policy = Policy(weights=(("kernel", sawb(4, CHANNEL)),))
        quantized = lambda params, x: apply(fake_quantize(policy).apply(params, {}), x)  # noqa: E731
    optimizer = optax.sgd(1.0, momentum=0.5)
    step = jax.jit(make_step(optimizer, functools.partial(loss, apply=quantized)))
    expected, _ = train(step, PARAMS, optimizer.init(PARAMS))

    tx = gossamer.straight_through(optimizer, apply, X, policy=policy)
    state = tx.init(PARAMS)
    params, state = train(jax.jit(make_step(tx)), gossamer.round_weights(tx, state), state)
    jax.tree.map(close, state.float_params, expected)
    small = gossamer.pack_model(tx, state)
    close(jax.jit(small.apply)(small.params, X), apply(params, X))


@pytest.mark.sampled(0, 0, always=["shard_map"])
@pytest.mark.parametrize("engine", ["pmap", "shard_map"])
def test_sparse_gradients_and_gossip_act_on_the_float_weights(engine):
    sparse = optax.chain(gossamer.scalecom(4, axis_name="node"), optax.sgd(1.0))
    optimizer = gossamer.dpsgd(sparse, gossamer.topology.ring(2), axis_name="replica")
    mesh = jax.make_mesh((2, 2), ("replica", "node"), axis_types=(jax.sharding.AxisType.Auto,) * 2)
    batches = draw(2, 2, 8, 64, seed=2)

    def run(step, params, state):
        start = jax.tree.map(lambda x: np.broadcast_to(x, (2, 2, *x.shape)), (params, state))
        return jax.device_get(train(step, *start, batches))

    def on_devices(step):
        if engine == "pmap":
            return jax.pmap(jax.vmap(step, axis_name="node"), "replica")

        def on_slices(*trees):
            results = step(*jax.tree.map(lambda x: x[0, 0], trees))
            return jax.tree.map(lambda x: x[None, None], results)

        spec = jax.P("replica", "node")
        return jax.jit(jax.shard_map(on_slices, mesh=mesh, in_specs=spec, out_specs=spec))

    def estimate_loss(floats, x):
        kernel = floats["kernel"]
        rounded = gossamer.q4_0().weight("kernel").apply({}, kernel)
        return loss(floats | {"kernel": kernel + jax.lax.stop_gradient(rounded - kernel)}, x)

    simulated = jax.vmap(make_step(optimizer, estimate_loss), axis_name="node")
    simulated = jax.jit(jax.vmap(simulated, axis_name="replica"))
    expected, _ = run(simulated, PARAMS, optimizer.init(PARAMS))
    tx = wrap(optimizer)
    params, state = run(on_devices(make_step(tx)), round_by_gguf(PARAMS), tx.init(PARAMS))
    jax.tree.map(close, state.float_params, expected)
    close(params["kernel"][1, 0], by_gguf(expected["kernel"][1, 0]))

    by_replica = jax.tree.map(lambda x: x[:, 0], state)
    with pytest.raises(ValueError, match=r"kernel must have the shape .* `gossamer.average`"):
        gossamer.pack_model(tx, by_replica)
    rounded = gossamer.round_weights(tx, gossamer.average(by_replica))
    close(rounded["kernel"], by_gguf(expected["kernel"][:, 0].mean(0)))


@pytest.mark.slow
def test_weights_that_are_loaded_after_init_are_trained_and_a_checkpoint_resumes():
    tx = wrap(optax.adam(1e-2))
    step = jax.jit(make_step(tx))
    expected = train(step, PARAMS, tx.init(PARAMS))
    other = {"kernel": draw(64, 32, seed=3), "bias": draw(32, seed=4)}
    jax.tree.map(np.testing.assert_array_equal, train(step, PARAMS, tx.init(other)), expected)

    fresh = wrap(optax.adam(1e-2))
    stored = flax.serialization.to_bytes(expected)
    restored = flax.serialization.from_bytes((other, fresh.init(other)), stored)
    resumed = train(jax.jit(make_step(fresh)), *restored)
    jax.tree.map(np.testing.assert_array_equal, resumed, train(step, *expected))


@pytest.mark.slow
def test_steps_too_small_for_bfloat16_add_up():
    tx = wrap(optax.sgd(1e-5))
    params = jax.tree.map(lambda x: x.astype(jnp.bfloat16), PARAMS)
    step = jax.jit(make_step(tx, lambda params, x: params["kernel"].sum()))
    trained, state = train(step, params, tx.init(params))
    assert trained["kernel"].dtype == jnp.bfloat16
    expected = params["kernel"].astype(np.float32) - STEPS * 1e-5
    np.testing.assert_allclose(state.float_params["kernel"], expected, atol=1e-6)
    assert gossamer.round_weights(tx, state)["kernel"].dtype == jnp.bfloat16
    assert gossamer.pack_model(tx, state).params["kernel"].dtype == jnp.bfloat16


@pytest.mark.release
@pytest.mark.parametrize("spec", [jax.P("model", None), jax.P(None, "model")])
def test_weights_keep_their_explicit_sharding_and_may_be_python_numbers(spec):
    scaled = lambda params, x: x @ params["kernel"] * params["gain"]  # noqa: E731
    tx = gossamer.straight_through(optax.sgd(0.0), scaled, X, policy=gossamer.q4_0())
    with jax.set_mesh(jax.make_mesh((4,), ("model",), (jax.sharding.AxisType.Explicit,))):
        params = {"kernel": jax.device_put(PARAMS["kernel"], spec), "gain": 2.0}
        updates, state = jax.jit(tx.update)(params, tx.init(params), params)
        for rounded in optax.apply_updates(params, updates), gossamer.round_weights(tx, state):
            assert rounded["kernel"].sharding.spec == spec
            close(rounded["kernel"], by_gguf(PARAMS["kernel"]))


@pytest.mark.release
def test_rotated_weights_on_explicit_axes_are_rounded_as_on_one_device():
    params, product = {"kernel": draw(64, 128)}, lambda params, x: x @ params["kernel"]
    tx = gossamer.straight_through(optax.sgd(0.0), product, X)
    expected = np.asarray(gossamer.round_weights(tx, tx.init(params))["kernel"])
    with jax.set_mesh(jax.make_mesh((4,), ("model",), (jax.sharding.AxisType.Explicit,))):
        params = jax.device_put(params, jax.P(None, "model"))
        updates, state = jax.jit(tx.update)(params, tx.init(params), params)
        close(optax.apply_updates(params, updates)["kernel"], expected)
        close(gossamer.round_weights(gossamer.pack_model(tx, state))["kernel"], expected)


def map_over_inputs(function, in_specs, out_specs):
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:2]), ("model",))
    return jax.shard_map(function, mesh=mesh, in_specs=in_specs, out_specs=out_specs)


def sum_of_shards(kernel, x):
    return jax.lax.psum(x @ kernel, "model")


@pytest.mark.slow
def test_shards_that_were_updated_apart_are_packed_with_their_codes():
    tx = gossamer.straight_through(optax.sgd(0.0), sum_of_shards, X[:, :32])

    def step(kernel):
        updates, state = tx.update(kernel, tx.init(kernel), kernel)
        return kernel + updates, state

    spec, kernel = jax.P("model"), draw(64, 32)
    state_specs = StraightThroughState(jax.P(), spec, jax.P())
    rounded, state = jax.jit(map_over_inputs(step, spec, (spec, state_specs)))(kernel)
    close(gossamer.round_weights(tx, state), rounded)

    gathered = lambda kernel, x: x @ jax.lax.all_gather(kernel, "model", tiled=True)  # noqa: E731
    tx = gossamer.straight_through(optax.sgd(0.0), gathered, X)
    with pytest.raises(ValueError, match=r"gathers its weights.*pass `jax.shard_map\(function"):
        jax.eval_shape(map_over_inputs(tx.init, spec, state_specs), kernel)


@pytest.mark.release
def test_shards_keep_the_groups_of_gguf_or_are_told():
    product = map_over_inputs(sum_of_shards, (jax.P("model"), jax.P(None, "model")), jax.P())
    wrap = functools.partial(gossamer.straight_through, optax.sgd(1.0), policy=gossamer.q4_0())
    tx, kernel = wrap(product, X), draw(64, 32)
    np.testing.assert_array_equal(gossamer.round_weights(tx, tx.init(kernel)), by_gguf(kernel))

    x, params = draw(2, 96), {"kernel": draw(96, 32)}
    apply = lambda params, x: product(params["kernel"], x)  # noqa: E731
    with pytest.warns(UserWarning, match="rounds kernel in parts"):
        wrap(apply, x).init(params)
    network = gossamer.quantize(apply, gossamer.q4_0())
    network.init(params, x)
    with pytest.warns(UserWarning, match="rounds kernel in parts"):
        gossamer.round_weights(network, params)


@pytest.mark.release
def test_the_optimizers_of_nnx_and_equinox_take_it():
    module = nnx.Linear(64, 32, rngs=nnx.Rngs(0))
    graph, expected = nnx.graphdef(module), by_gguf(module.kernel[...])
    call = lambda params, x: nnx.merge(graph, params)(x)  # noqa: E731
    tx = gossamer.straight_through(optax.sgd(0.0), call, X, policy=gossamer.q4_0())
    optimizer = nnx.Optimizer(module, tx, wrt=nnx.Param)
    nnx.jit(lambda optimizer, x: optimizer.update(x, nnx.state(x)))(optimizer, module)
    close(module.kernel[...], expected)
    close(gossamer.round_weights(tx, optimizer.opt_state)["kernel"][...], expected)

    module = eqx.nn.MLP(64, 1, 32, 1, key=jax.random.key(0))
    call = lambda params, x: eqx.combine(params, module)(x)  # noqa: E731
    tx = gossamer.straight_through(optax.sgd(0.0), call, X[0], policy=gossamer.q4_0())
    arrays = eqx.filter(module, eqx.is_array)
    updates, _ = eqx.filter_jit(tx.update)(arrays, tx.init(arrays), module)
    weight = eqx.apply_updates(module, updates).layers[0].weight  # [out, in]
    close(weight.T, by_gguf(module.layers[0].weight.T))


@pytest.mark.release
@pytest.mark.parametrize("has_own_weights", [False, True])
def test_nodes_of_a_mesh_train_as_learners_do(has_own_weights):
    if has_own_weights:
        optimizer = gossamer.dpsgd(optax.sgd(1.0), gossamer.topology.ring(2))
    else:
        optimizer = optax.chain(gossamer.scalecom(4), optax.sgd(1.0))
    tx, params = wrap(optimizer), round_by_gguf(PARAMS)
    start = gossamer.replicate((params, tx.init(params)), 2)
    _, state = train(gossamer.parallelize(make_step(tx), 2), *start, X.reshape(2, 4, 64))
    expected = gossamer.round_weights(tx, gossamer.average(state))

    mesh = gossamer.make_mesh((2,), ("data",))
    on_nodes = gossamer.across_nodes(tx, mesh)
    step = jax.jit(gossamer.per_node(make_step(on_nodes), mesh, batch="x", mean_every=None))
    with jax.set_mesh(mesh):
        _, state = train(step, params, on_nodes.init(params))
        jax.tree.map(close, gossamer.round_weights(tx, state), expected)


def test_what_it_cannot_do_is_refused_with_the_remedy():
    sgd = optax.sgd(1.0)
    with pytest.raises(TypeError, match="`function` must be the model"):
        gossamer.straight_through(sgd, gossamer.q4_0())
    with pytest.raises(TypeError, match="write `policy=`"):
        gossamer.straight_through(sgd, apply, X, gossamer.q4_0())
    with pytest.raises(ValueError, match="must leave activations in float"):
        gossamer.straight_through(sgd, apply, X, policy=gossamer.low_bits())
    tx = wrap(sgd)
    state = tx.init(PARAMS)
    with pytest.raises(ValueError, match="`params` must be given"):
        tx.update(PARAMS, state)
    shards = PARAMS | {"kernel": PARAMS["kernel"][:32]}
    with pytest.raises(ValueError, match="each weight is quantized as a whole"):
        tx.update(shards, state, shards)
    with pytest.raises(ValueError, match="must be the optimizer's state"):
        gossamer.pack_model(tx, state.inner_state)
    with pytest.raises(TypeError, match="without the wrappers around it"):
        gossamer.pack_model(optax.chain(tx), (state,))


@pytest.mark.slow
def test_clips_collectives_and_links_after_it_are_refused():
    sgd = optax.sgd(1.0)
    learned = Policy(weights=(("kernel", lsq(4)),))
    with pytest.raises(ValueError, match="no learned or calibrated clipping thresholds"):
        gossamer.straight_through(sgd, apply, X, policy=learned).init(PARAMS)
    with pytest.raises(ValueError, match="needs a named axis"):
        gossamer.straight_through(sgd, lambda w: jax.lax.pmean(loss(w, X), "data")).init(PARAMS)
    ring = gossamer.topology.ring(2)
    outer_loops = [gossamer.local_steps(wrap(sgd), 2, lean=lean) for lean in (False, True)]
    for outer in gossamer.dpsgd(wrap(sgd), ring), *outer_loops:
        start = gossamer.replicate((PARAMS, outer.init(PARAMS), X), 2)
        with pytest.raises(ValueError, match="must wrap the whole optimizer"):
            gossamer.parallelize(make_step(outer), 2)(*start)
