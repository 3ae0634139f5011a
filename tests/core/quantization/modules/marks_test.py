"""What programs do with modules of nnx and equinox, beyond calling them."""

import pickle

import chex
import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer

from ....arrays import draw

pytestmark = pytest.mark.slow

X, KERNEL = draw(4, 32), draw(32, 32, seed=1)
CALLS = []


def product(x, kernel=KERNEL):
    """The quantized product, by way of a plain function."""
    return gossamer.quantize(lambda w, x: x @ w).apply(jnp.asarray(kernel), {}, x)


def assert_close(found, expected):
    np.testing.assert_allclose(found, expected, atol=1e-4)  # sums of 32 terms near 1


class Layer(nnx.Module):
    def __init__(self, kernel=KERNEL):
        self.kernel = nnx.Param(jnp.asarray(kernel))
        self.offset = jnp.asarray(kernel[:1])

    def __call__(self, x):
        return x @ self.kernel[...]

    @nnx.jit
    def jitted(self, x):
        return x @ self.kernel[...]

    def choose(self, x):
        CALLS.append(int((x @ self.kernel[...]).argmax()))
        return CALLS[-1]

    def stream(self, x):
        yield self(x)

    def halve(self):
        self.kernel[...] /= 2

    def fit(self, optimizer, batches):
        for x in batches:
            optimizer.update(self, nnx.grad(lambda layer, x=x: (layer(x) ** 2).mean())(self))

    def export(self):
        return np.asarray(self.kernel[...]), nnx.state(self)["kernel"]

    def duplicate(self):
        return nnx.clone(self)


class Counter(eqx.Module):
    kernel: jax.Array
    total: jax.Array

    @eqx.filter_jit
    def __call__(self, x):
        y = x @ self.kernel
        return y, eqx.tree_at(lambda module: module.total, self, self.total + y.sum())

    def halve(self):
        return jax.tree.map(lambda x: x / 2, self)


def test_methods_of_any_kind_are_quantized_and_run_once():
    model = gossamer.quantize(Layer()).init(X, method="choose")
    for module in model, gossamer.pack_model(model).module:
        assert_close(module.jitted(X), product(X))
        assert_close(next(module.stream(X)), product(X))
        assert_close(module.duplicate()(X), product(X))
        assert_close(nnx.merge(*pickle.loads(pickle.dumps(nnx.split(module))))(X), product(X))
        CALLS.clear()
        assert [module.choose(X)] == CALLS == [product(X).argmax()]


@pytest.mark.release
def test_methods_that_manage_weights_get_their_floats():
    model = gossamer.quantize(Layer()).init(X)
    model.halve()
    nnx.jit(lambda model: model.halve())(model)
    for exported in model.export():
        np.testing.assert_array_equal(exported[...], KERNEL / 4)

    models = [gossamer.quantize(Layer()) for _ in range(2)]
    optimizers = [nnx.Optimizer(model, optax.sgd(0.1), wrt=nnx.Param) for model in models]
    models[0].fit(optimizers[0], [X, X])
    Layer.fit(models[1], optimizers[1], [X, X])  # as a plain function
    chex.assert_trees_all_equal(*map(nnx.state, zip(models, optimizers, strict=True)))
    with pytest.raises(ValueError, match="Pass a list"):
        models[0].fit(optimizers[0], iter([X]))


def test_a_float_layer_that_is_put_in_is_rounded():
    model = gossamer.quantize(nnx.Sequential(Layer())).init(X)
    model.layers[0] = Layer(KERNEL.T)
    with pytest.warns(UserWarning, match="layers/0/kernel was put in after"):
        assert_close(model(X), product(X, KERNEL.T))
    assert_close(gossamer.quantize(model).layers[0](X), product(X, KERNEL.T))
    assert gossamer.pack_model(model).report.bits["layers/0/kernel"] == 4


def test_a_quantized_part_of_a_float_model_is_packed_with_its_buffers(tmp_path):
    model = nnx.Sequential(gossamer.quantize(Layer()), Layer())
    trained = model(X)
    gossamer.pack_model(model).save(path := tmp_path / "model.safetensors")
    loaded = gossamer.load_pretrained(path, nnx.Sequential(Layer(-KERNEL), Layer(KERNEL.T))).module
    np.testing.assert_array_equal(loaded(X), trained)
    np.testing.assert_array_equal(loaded.layers[0].offset, KERNEL[:1])


@pytest.mark.slow
def test_outputs_of_submodules_are_captured():
    rngs = nnx.Rngs(0)
    plain = nnx.Sequential(Layer(), nnx.Linear(32, 32, rngs=rngs), nnx.Linear(32, 2, rngs=rngs))
    exact, rounded = (
        nnx.capture(model, nnx.Intermediate, method_outputs=nnx.Intermediate)(X)[1]
        for model in (plain, gossamer.quantize(plain))
    )
    assert jax.tree.structure(rounded) == jax.tree.structure(exact)
    assert_close(rounded["layers"][0]["__call__"][0], product(X))


@pytest.mark.parametrize("transform", [jax.jit, lambda f: f], ids=["jit", "eager"])
def test_a_custom_gradient_is_kept(transform):
    @jax.custom_vjp
    def multiply(x, kernel):
        return x @ kernel

    multiply.defvjp(lambda x, w: (x @ w, x), lambda x, g: (3 * g, -x.T @ g))

    class Reversing(Layer):
        def __call__(self, x):
            return multiply(multiply(x, jnp.eye(32)), self.kernel[...]).sum()

    differentiate = transform(jax.value_and_grad(lambda model, x: model(x), (0, 1)))
    value, (by_model, by_x) = differentiate(gossamer.quantize(Reversing()), X)
    assert_close(value, product(X).sum())
    assert_close(by_model.kernel[...], -X.T @ np.ones_like(X))
    assert_close(by_x, 9)


def test_layers_keep_their_order():
    assert [*gossamer.quantize(nnx.Dict(second=Layer(), first=Layer()))] == ["second", "first"]


def test_a_callback_shares_the_attributes_and_an_interrupt_keeps_what_was_done():
    class Writer(Layer):
        def write(self, tokens, callback):
            self.steps, self.stop = 0, False
            while not self.stop and self.steps < 5:
                self.steps += 1
                tokens.append(int(self(X).argmax()))
                callback()
            raise KeyboardInterrupt

    model, tokens = gossamer.quantize(Writer()), []
    with pytest.raises(KeyboardInterrupt):
        model.write(tokens, lambda: setattr(model, "stop", model.steps == 2))
    assert (len(tokens), model.steps, model.stop) == (2, 2, True)


def test_a_method_that_is_started_again_draws_and_counts_once():
    class Noisy(Layer):
        def perturb(self, random, count):
            count += 1
            self.kernel[...] += random.normal()

    model, count = gossamer.quantize(Noisy()).init(X), np.zeros(())
    model.perturb(np.random.default_rng(0), count)
    assert count == 1
    assert_close(model.kernel[...], KERNEL + np.random.default_rng(0).normal())


def test_weights_that_no_call_has_multiplied_are_told():
    class Merging(Layer):
        def __call__(self, x):
            return x @ (self.kernel[...] + 1)

    gossamer.quantize(Layer())(X)  # of the same paths and shapes
    with pytest.raises(ValueError, match="no call has shown"):
        gossamer.pack_model(model := gossamer.quantize(Merging()))
    with pytest.warns(UserWarning, match="100% of the weights stay in float"):
        model(X)
    with pytest.raises(ValueError, match="left all weights in float"):
        gossamer.pack_model(model)
    model = gossamer.quantize(nnx.Dict(body=Layer(draw(32, 256)), head=Layer()))
    model.body(X)
    with pytest.warns(UserWarning, match="has used head/kernel"):
        gossamer.pack_model(model)


def test_a_fresh_module_that_differs_from_the_trained_one_is_told_or_completed(tmp_path):
    model, path = gossamer.quantize(Layer()).init(X), tmp_path / "model.safetensors"
    gossamer.pack_model(model).save(path)
    with pytest.warns(UserWarning, match="packed as float32, but the module has bfloat16"):
        gossamer.load_pretrained(path, Layer(KERNEL.astype(jnp.bfloat16)))
    model.loss = nnx.Variable(jnp.ones(()))
    gossamer.pack_model(model).save(path)
    with pytest.warns(UserWarning, match="has no loss"):
        gossamer.load_pretrained(path, Layer())
    gossamer.pack_model(gossamer.quantize(Counter(KERNEL, 2.0)).init(X)).save(path)
    assert gossamer.load_pretrained(path, Counter(KERNEL, 1.0)).module.total == 2


def test_axis_names_are_those_of_float_weights():
    layer = Layer()
    layer.kernel.set_metadata("out_sharding", ("in", "out"))
    packed = gossamer.pack_model(gossamer.quantize(layer).init(X)).module
    assert not any(jax.tree.leaves(nnx.get_partition_spec(nnx.state(packed))))
    assert gossamer.trainable(packed).kernel.out_sharding == ("in", "out")


def test_a_forward_pass_that_changes_a_weight_is_told():
    class Clipping(Layer):
        def __call__(self, x):
            self.kernel[...] = self.kernel[...].clip(-1, 1)
            return x @ self.kernel[...]

    with pytest.warns(UserWarning, match="`__call__` changes kernel"):
        gossamer.quantize(Clipping()).init(X, method="jitted")(X)


def test_codes_that_were_cast_are_refused():
    packed = gossamer.pack_model(gossamer.quantize(Layer()).init(X)).module
    with pytest.raises(TypeError, match="cast the model before"):
        jax.tree.map(lambda x: x.astype(jnp.bfloat16), packed)(X)


def test_a_module_of_equinox_may_return_itself():
    model = gossamer.quantize(Counter(jnp.asarray(KERNEL), jnp.zeros(()))).init(X)
    for first in model, gossamer.pack_model(model).module:
        _, second = first(X)
        _, third = jax.jit(lambda module: module(X))(second)
        assert jax.tree.structure(third) == jax.tree.structure(first)
        chex.assert_trees_all_equal(third.kernel, first.kernel)
        assert_close(third.total, 2 * product(X).sum())
    np.testing.assert_array_equal(model.halve().kernel, KERNEL / 2)
    assert_close(model.halve()(X)[0], product(X) / 2)


def test_the_file_has_the_state_of_equinox(tmp_path):
    def make():
        linear = eqx.nn.Linear(32, 32, key=jax.random.key(0))
        return eqx.nn.Sequential([linear, eqx.nn.BatchNorm(32, "batch", mode="batch")])

    @eqx.filter_jit
    def run(model, state):
        return jax.vmap(model, (0, None), (0, None), axis_name="batch")(X + 3, state)

    plain, fresh = eqx.nn.make_with_state(make)()
    model, path = gossamer.quantize(plain), tmp_path / "model.safetensors"
    with pytest.raises(ValueError, match="method="):
        model.init(X[0], fresh)
    _, state = run(model, fresh)
    with pytest.raises(ValueError, match=r"pack_model\(model, state\)"):
        gossamer.pack_model(model)
    gossamer.pack_model(model, state).save(path)
    with pytest.raises(ValueError, match="statistics too"):
        gossamer.load_pretrained(path, plain)
    small = gossamer.load_pretrained(path, plain, fresh)
    found, _ = run(eqx.nn.inference_mode(small.module), small.state)
    assert_close(found, run(eqx.nn.inference_mode(model), state)[0])
