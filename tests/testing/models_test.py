import equinox as eqx
import flax.linen as nn
import jax
import numpy as np
import pytest
from flax import nnx

import gossamer
from gossamer import testing

X = np.random.default_rng(0).normal(size=(32, 32)).astype(np.float32)
DENSE, VARIABLES = nn.Dense(32, use_bias=False), {"params": {"kernel": X}}


def apply(model, variables):
    return jax.jit(model.apply)(variables, X)


def check(run, plain, variables=None, *, lora=None, **options):
    quantized = gossamer.quantize(plain, activation_bits=32, lora=lora)
    return testing.assert_same_model(run, plain, quantized, variables, **options)


def test_a_weight_that_is_read_outside_the_model_fails():
    def run(model, variables):
        return apply(model, variables) @ variables["params"]["kernel"]

    with pytest.raises(AssertionError, match="the quantized model differs"):
        check(run, DENSE, VARIABLES)


@pytest.mark.slow
def test_a_program_that_takes_its_dtype_from_a_leaf_fails_once_packed():
    def run(model, variables):
        return apply(model, variables).astype(jax.tree.leaves(variables)[0].dtype)

    with pytest.raises(AssertionError, match="the packed file differs"):
        check(run, DENSE, VARIABLES)


@pytest.mark.slow
def test_wrong_arguments_are_refused():
    quantized = gossamer.quantize(DENSE)
    with pytest.raises(ValueError, match="activation_bits=32"):
        testing.assert_same_model(apply, DENSE, quantized, VARIABLES)
    for models in (DENSE, DENSE), (quantized, DENSE), (quantized, quantized):
        with pytest.raises(TypeError, match="must be the float module"):
            testing.assert_same_model(apply, *models, VARIABLES)
    with pytest.raises(ValueError, match="must return"):
        check(lambda *_: None, DENSE, VARIABLES)
    with pytest.raises(TypeError, match="`variables` must be given"):
        check(apply, DENSE)
    with pytest.raises(TypeError, match="must be a module"):
        testing.assert_same_model(apply, VARIABLES, quantized, VARIABLES)
    with pytest.raises(TypeError, match="must be the float module or function"):
        testing.assert_same_model(apply, DENSE.apply, quantized, VARIABLES)


@pytest.mark.slow
def test_the_apply_of_linen_is_a_function():
    assert list(check(lambda f, params: f(params, X), DENSE.apply, VARIABLES)) == ["params/kernel"]
    with pytest.raises(AssertionError, match="the quantized model differs"):
        check(lambda f, params: f(params, params["params"]["kernel"]), DENSE.apply, VARIABLES)


@pytest.mark.release
def test_each_run_of_nnx_starts_with_the_same_statistics_and_keys(nnx):
    rngs = nnx.Rngs(0)
    layers = nnx.Linear(32, 32, rngs=rngs), nnx.BatchNorm(32, rngs=rngs)
    model = nnx.Sequential(*layers, nnx.Dropout(0.5, rngs=rngs))
    assert list(check(nnx.jit(lambda model: model(X)), model)) == ["layers/0/kernel"]


@pytest.mark.release
def test_equinox_may_have_a_state(key):
    layers = [eqx.nn.Linear(32, 32, key=key), eqx.nn.BatchNorm(32, "rows", mode="batch")]
    model, state = eqx.nn.make_with_state(eqx.nn.Sequential)(layers)

    @eqx.filter_jit
    def run(model, state):
        return jax.vmap(model, (0, None), (0, None), "rows")(X, state)

    assert list(check(run, model, state)) == ["layers/0/weight"]


@pytest.mark.release
def test_linen_may_have_boxes_and_convolutions(key):
    initializer = nn.with_partitioning(nn.initializers.normal(0.1), (None, None, "fsdp"))
    model = nn.Conv(32, (3,), kernel_init=initializer)
    assert list(check(apply, model, model.init(key, X))) == ["params/kernel"]


@pytest.mark.release
def test_a_module_in_training_mode_with_an_adapter_passes():
    rngs = nnx.Rngs(0)
    layer = nnx.LoRALinear(32, 32, lora_rank=4, rngs=rngs)
    layer.lora.lora_b[...] = X[:4] / 8
    plain = nnx.Sequential(layer, nnx.BatchNorm(32, rngs=rngs))
    assert [*check(lambda model: model(X), plain, lora=True)] == ["layers/0/kernel"]


@pytest.mark.slow
def test_a_function_with_an_adapter_has_the_gradients_of_its_reference():
    def function(params, x):
        return x @ params["w"] + x @ params["a"] @ params["b"]

    def run(model, params):
        return jax.jit(jax.grad(lambda params: (model(params, X) ** 2).mean()))(params)

    params = {"w": X / 8, "a": X[:, :4] / 8, "b": X[:4] / 8}
    rounded = check(run, function, params, lora=True, run_packed=lambda model, w: model(w, X))
    assert [*rounded] == ["w"]
