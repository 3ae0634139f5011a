"""The speech models in mixed precision, against the same models in float32."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer import speech
from gossamer.core.jax_tools.jaxprs import walk
from gossamer.speech.networks.layers import Dense, Embedding
from gossamer.speech.networks.lstm import LSTM

from ...arrays import draw
from .public_models_test import FEATURES, KEY, LABELS, MODELS, NUM_LABELS, PADDINGS, RNNT


def draw_variables(model, *inputs):
    shapes = jax.eval_shape(model.init, KEY, *inputs)
    return jax.tree.map(lambda x: jnp.asarray(draw(*x.shape) / 6), shapes)


def logits_of(model, variables, inputs):
    return jax.tree.leaves(model.apply(variables, *inputs))[0]


def relative_error(found, expected):
    return float(optax.tree.norm(optax.tree.sub(found, expected)) / optax.tree.norm(expected))


@pytest.mark.parametrize("name", MODELS)
def test_all_matmuls_use_the_dtype_while_parameters_and_outputs_stay_in_float32(name):
    model, inputs = MODELS[name]
    model = model.clone(dtype=jnp.bfloat16)
    variables = jax.eval_shape(model.init, KEY, *inputs)
    jaxpr, outputs = jax.make_jaxpr(model.apply, return_shape=True)(variables, *inputs)
    assert {x.dtype.name for x in jax.tree.leaves((variables, outputs))} == {"float32"}
    matmuls = [x for x in walk(jaxpr.jaxpr) if x.primitive.name == "dot_general"]
    assert {x.aval.dtype.name for matmul in matmuls for x in matmul.invars} == {"bfloat16"}


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "policy"),
    [
        ("RNN-T", None),
        ("RNN-T", "int4_paper"),
        ("DBLSTM", "int4_bac"),
        ("DBLSTM", "default"),
        ("language model", "int8"),
    ],
)
def test_logits_and_gradients_are_close_to_those_in_float32(name, policy):
    in_float, inputs = MODELS[name]
    variables = draw_variables(in_float, *inputs)
    models = [in_float, in_float.clone(dtype=jnp.bfloat16)]
    if policy == "default":
        models = [gossamer.quantize(model) for model in models]
    elif policy:
        models = [gossamer.quantize(model, policy) for model in models]
        variables = jax.jit(models[1].from_float)(variables, *inputs)

    def run(model):
        def loss(variables):
            logits = logits_of(model, variables, inputs)
            return -jax.nn.log_softmax(logits)[..., 1].mean(), logits

        return jax.jit(jax.grad(loss, has_aux=True))(variables)

    (expected_gradients, expected), (gradients, logits) = map(run, models)
    assert {x.dtype.name for x in jax.tree.leaves((variables, gradients, logits))} == {"float32"}
    # Some ten roundings of 2**-9. In 4 bits, a few of them move a value to the next level.
    tolerance = 0.02 if policy in (None, "int8") else 0.1
    assert 0 < relative_error(logits, expected) < tolerance
    assert relative_error(gradients, expected_gradients) < tolerance


@pytest.mark.slow
@pytest.mark.parametrize("deterministic", [True, False])
def test_a_cell_adds_up_what_bfloat16_would_drop(deterministic):
    # The gates are open and the candidate is tanh(2**-6), so the cell counts the frames.
    bias = np.float32([[30, 30, 2**-6, 30]])
    params = {"kernel": np.zeros((1, 1, 4)), "recurrent": np.zeros((1, 1, 4)), "bias": bias}
    layer = LSTM(1, dtype=jnp.bfloat16)

    @jax.jit
    def run(params):
        return layer.apply({"params": params}, np.zeros((1, 1000, 1)), deterministic=deterministic)

    outputs, (hidden, cell) = run(params)
    assert (outputs.dtype, hidden.dtype, cell.dtype) == (jnp.bfloat16, jnp.float32, jnp.float32)
    np.testing.assert_allclose(cell, 1000 * np.tanh(2**-6), rtol=1e-4)  # a thousand roundings


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layer", "inputs", "name"),
    [
        (Dense(2, dtype=jnp.bfloat16), np.ones((1000, 1), np.float32), "bias"),
        (Embedding(1, 2, dtype=jnp.bfloat16), np.zeros(1000, np.int32), "embedding"),
    ],
)
def test_gradients_are_summed_over_the_batch_in_float32(layer, inputs, name):
    def loss(variables):
        return layer.apply(variables, inputs).sum(dtype=jnp.float32)

    gradients = jax.jit(jax.grad(loss))(draw_variables(layer, inputs))
    np.testing.assert_array_equal(gradients["params"][name], 1000)  # bfloat16 stalls at 256


@pytest.mark.release
def test_a_transducer_in_bfloat16_steps_as_it_predicts_and_decodes():
    model = speech.Transducer(RNNT, NUM_LABELS, dtype=jnp.bfloat16)

    @jax.jit
    def run(variables):
        net = model.bind(variables)
        first, _ = net.predict_step(jnp.zeros(2, jnp.int32), net.initial_state(2))
        parts = {"predictor_step": net.predict_step, "joiner": net.join}
        encoded = net.encode(FEATURES, PADDINGS)
        found = speech.beam_search(*encoded, **parts, initial_state=net.initial_state(2), beam=2)
        return first, net.predict(LABELS)[:, 0], found.scores

    first, expected, scores = run(draw_variables(model, FEATURES, PADDINGS, LABELS))
    np.testing.assert_allclose(first, expected, atol=2**-8)  # the last bit of bfloat16
    assert scores.dtype == jnp.float32
    assert np.isfinite(scores).all()


def test_an_integer_dtype_is_refused():
    with pytest.raises(ValueError, match=r"`dtype` must be a floating-point.*int8.*quantize"):
        jax.eval_shape(speech.Transducer(RNNT, 5, dtype=jnp.int8).init, KEY, *MODELS["RNN-T"][1])


@pytest.mark.parametrize("name", MODELS)
def test_the_dtype_does_not_shift_the_positional_arguments_of_flax(name):
    model, _ = MODELS[name]
    parameters = inspect.signature(type(model)).parameters.values()
    positional = [x.name for x in parameters if x.kind is not x.KEYWORD_ONLY]
    assert positional[2:] == ["policy", "parent", "name"]
