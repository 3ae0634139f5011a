"""Padding and dtypes change no result of any public speech function.

Each function runs on a batch in float32 that is padded with zeros, and then on the same recordings
as other loaders deliver them. The results at valid positions, and the gradients, must agree.
"""

import dataclasses
import functools
import inspect

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer import speech
from gossamer.speech import decoding, features
from gossamer.speech.training.transducer_loss import transducer_loss

VOCABULARY = 5
# Odd, so that a valid frame is joined with a padded one, and too long for bfloat16 to count.
FRAME_PADDINGS = np.arange(604) >= np.array([[601], [515]])
LABEL_PADDINGS = np.arange(4) >= np.array([[3], [1]])
SAMPLE_PADDINGS = np.arange(900) >= np.array([[900], [555]])
LABELS = np.array([[1, 2, 4, 0], [3, 0, 0, 0]])
KEY = 0


@dataclasses.dataclass(frozen=True)
class Form:
    """How a loader delivers a batch."""

    padded_value: float = 0.0
    padded_label: int = 0
    paddings_dtype: type = np.float32
    dtype: type = np.float32


FORMS = {
    "floor": Form(padded_value=np.log(1e-10), padded_label=2),
    "nan": Form(padded_value=np.nan, padded_label=-100),
    "inf": Form(padded_value=np.inf, padded_label=VOCABULARY),
    "bfloat16": Form(-7.0, paddings_dtype=jnp.bfloat16, dtype=jnp.bfloat16),
    "float16": Form(np.nan, paddings_dtype=np.bool_, dtype=np.float16),
}
MORE_FORMS = {
    "int8": Form(paddings_dtype=np.int8),
    "uint8": Form(paddings_dtype=np.uint8),
    "float16 paddings": Form(paddings_dtype=np.float16),
}


def draw(seed, *shape, step=1 / 8):
    """Values of up to 127 steps, which half precision holds exactly."""
    return np.float32(step * np.random.default_rng(seed).integers(-127, 128, shape))


def make_batch(form):
    def pad(values, paddings):
        is_padded = paddings.reshape(paddings.shape + (1,) * (values.ndim - 2))
        return np.where(is_padded, form.padded_value, values).astype(form.dtype)

    prefix_paddings = np.pad(LABEL_PADDINGS, ((0, 0), (1, 0)))
    return {
        "waveform": pad(draw(0, 2, 900, step=1 / 128), SAMPLE_PADDINGS),
        "waveform_paddings": SAMPLE_PADDINGS.astype(form.paddings_dtype),
        "energies": pad(draw(1, 2, 604, 3, step=1 / 4), FRAME_PADDINGS),  # squares sum to 2e5
        "frames": pad(draw(2, 2, 604, VOCABULARY, step=1 / 64), FRAME_PADDINGS),
        "paddings": FRAME_PADDINGS.astype(form.paddings_dtype),
        "predicted": pad(draw(3, 2, 5, VOCABULARY, step=1 / 64), prefix_paddings),
        "labels": np.where(LABEL_PADDINGS, form.padded_label, LABELS),
        "label_paddings": LABEL_PADDINGS.astype(form.paddings_dtype),
    }


def valid(values, paddings):
    """The values at valid positions, and the lengths as a caller would count them."""
    is_valid = (paddings == 0).reshape(paddings.shape + (1,) * (values.ndim - 2))
    return jnp.where(is_valid, values, 0), jnp.sum(paddings == 0, axis=1)


def of_waveform(function):
    return lambda x: function(x["waveform"], waveform_paddings=x["waveform_paddings"])


def normalize(x):
    kinds = "recording", "running"
    return [speech.normalize(x["energies"], x["paddings"], kind) for kind in kinds]


def mask(function):
    def run(x):
        return valid(function(jax.random.key(KEY), x["energies"], x["paddings"]), x["paddings"])

    return run


def perturb_length(function):
    def run(x):
        frames, paddings = function(jax.random.key(KEY), x["frames"], x["paddings"])
        return frames, jnp.sum(1 - paddings, axis=1).astype(jnp.int32)

    return run


def perturb_labels(function, **options):
    def run(x):
        labels = function(jax.random.key(KEY), x["labels"], x["label_paddings"], **options)
        return valid(labels, x["label_paddings"])

    return run


def nbest_smooth(x):
    transcripts = x["labels"], x["label_paddings"]
    alternatives = (array[::-1, None] for array in transcripts)
    key = jax.random.key(KEY)
    return valid(*speech.nbest_smooth(key, *transcripts, *alternatives, probability=1.0))


def with_gradient(loss):
    """Differentiates ``loss(weights, batch)`` by float32 weights, as training does."""
    weights = draw(4, VOCABULARY, VOCABULARY, step=1 / 128)
    return functools.partial(jax.value_and_grad(lambda *args: loss(*args).mean()), weights)


def targets(x):
    return x["paddings"], x["labels"], x["label_paddings"]


def ctc_loss(bias, x):
    return speech.ctc_loss(x["frames"] + bias[None, :1], *targets(x))


def ctc_centers(x):
    return valid(speech.ctc_centers(x["frames"], *targets(x)), x["paddings"])


def full_loss(bias, x):
    logits = x["frames"][:, :, None] + (x["predicted"] + bias[None])[:, None]
    return transducer_loss(logits, *targets(x))


def joint_loss(weights, x):
    def joiner(frames, predicted):
        return jnp.tanh(frames.astype(np.float32) + predicted) @ weights

    return speech.joint_transducer_loss(joiner, x["frames"], x["predicted"], *targets(x))


def banded_loss(weights, x):
    def joiner(frames, predicted):
        return jnp.tanh(frames.astype(np.float32) + predicted) @ weights

    band = {"centers": speech.ctc_centers(x["frames"], *targets(x)), "width": 3}
    return speech.banded_transducer_loss(joiner, x["frames"], x["predicted"], *targets(x), **band)


def predictor_step(tokens, state):
    return 4 * jax.nn.one_hot(0 * tokens, VOCABULARY) - 3 * jax.nn.one_hot(
        tokens, VOCABULARY
    ), state


def search(function, **options):
    networks = {"predictor_step": predictor_step, "joiner": jnp.add, "initial_state": ()}
    return lambda x: function(2 * x["frames"], x["paddings"], **networks, **options)


def network(model, outputs, arguments=("frames", "paddings"), policy=None):
    """Returns a model's valid `outputs(bound, batch)`, and the gradient of their sum."""

    def run(x):
        inputs = [x[name] for name in arguments]
        shapes = jax.eval_shape(model.init, jax.random.key(KEY), *inputs)
        variables = jax.tree.map(lambda leaf: draw(5, *leaf.shape, step=1 / 256), shapes)
        module = model
        if policy:
            module = gossamer.quantize(model, policy)
            variables = module.from_float(variables, *inputs[:2], LABELS)

        def total(variables):
            values, lengths = outputs(
                module.bind(variables, rngs={"dropout": jax.random.key(1)}), x
            )
            return values.mean(), (values, lengths)

        return jax.grad(total, has_aux=True)(variables)

    return run


def transducer(deterministic=True, policy=None, **options):
    sizes = {"encoder_layers": 1, "encoder_size": 4, "predictor_size": 4, "joiner_size": 4}
    model = speech.Transducer(speech.TransducerConfig(**sizes, **options), VOCABULARY)

    def encode(bound, x):
        return valid(*bound.encode(x["frames"], x["paddings"], deterministic=deterministic))

    return network(model, encode, ("frames", "paddings", "labels"), policy)


ACOUSTIC = speech.AcousticModelConfig(layers=1, size=4, bottleneck=3, frames_per_step=2)
CASES = {
    "log_mel": of_waveform(speech.log_mel),
    "extract": of_waveform(features.extract),
    "normalize": normalize,
    "assemble": lambda x: valid(*speech.assemble(x["energies"], x["paddings"])),
    "spec_augment": mask(functools.partial(speech.spec_augment, max_frequency_width=1)),
    "sequence_noise": mask(features.sequence_noise),
    "length_perturb": perturb_length(features.length_perturb),
    "drop_and_insert": perturb_length(speech.drop_and_insert),
    "bernoulli_switchout": perturb_labels(
        speech.bernoulli_switchout, vocabulary_size=VOCABULARY, temperature=10.0
    ),
    "top_k_sampling": perturb_labels(
        speech.top_k_sampling, language_model_step=predictor_step, initial_state=(), rate=0.9
    ),
    "nbest_smooth": nbest_smooth,
    "ctc_loss": with_gradient(ctc_loss),
    "ctc_centers": ctc_centers,
    "transducer_loss": with_gradient(full_loss),
    "joint_transducer_loss": with_gradient(joint_loss),
    "banded_transducer_loss": with_gradient(banded_loss),
    "greedy_decode": search(speech.greedy_decode),
    "beam_search": search(speech.beam_search, beam=2),
    "Transducer": transducer(reduce_after=(0, 1)),
    "Transducer in training": transducer(deterministic=False, reduce_after=(0,)),
    "Transducer with lookahead": transducer(bidirectional=False, lookahead=2),
    "Transducer in 4 bits": transducer(policy="int4_bac", reduce_after=(0,)),
    "AcousticModel": network(
        speech.AcousticModel(ACOUSTIC, VOCABULARY),
        lambda bound, x: valid(bound(x["frames"], x["paddings"]), x["paddings"]),
    ),
    "LanguageModel": network(
        speech.LanguageModel(speech.LanguageModelConfig(size=4, embedding_size=3), VOCABULARY),
        lambda bound, x: valid(bound(x["labels"])[:, 1:], x["label_paddings"]),
        ("labels",),
    ),
}


def test_every_public_function_with_paddings_is_a_case():
    for package in speech, features, decoding:
        for name in set(package.__all__) - set(CASES):
            member = getattr(package, name)
            is_function = callable(member) and not inspect.isclass(member)
            assert not is_function or "paddings" not in str(inspect.signature(member)), name


@functools.cache
def compile_case(name):
    run = jax.jit(CASES[name])
    return run, jax.device_get(run(make_batch(Form())))


def check(name, form):
    run, expected = compile_case(name)
    found = jax.device_get(run(make_batch(form)))
    for leaf, right in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        assert np.isfinite(right).all()
        # A result in half precision is rounded. Otherwise only the order of long sums may differ.
        is_half = leaf.dtype in (jnp.bfloat16, np.float16)
        tolerance = float(jnp.finfo(leaf.dtype).eps) if is_half else 1e-5
        np.testing.assert_allclose(np.float64(leaf), right, rtol=tolerance, atol=tolerance)


@pytest.mark.sampled(0, 21)
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", CASES)
def test_padding_and_dtypes_change_no_result(name, form):
    check(name, FORMS[form])


@pytest.mark.release
@pytest.mark.parametrize("form", MORE_FORMS)
@pytest.mark.parametrize("name", CASES)
def test_paddings_may_have_any_dtype(name, form):
    check(name, MORE_FORMS[form])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["log_mel", "extract"])
def test_int16_samples_give_the_features_of_floats(name):
    run, expected = compile_case(name)
    batch = make_batch(Form())
    found = run(batch | {"waveform": np.int16(2**15 * batch["waveform"])})
    jax.tree.map(np.testing.assert_array_equal, found, expected)


@pytest.mark.parametrize("dtype", [np.uint8, np.int32, np.int64])
def test_samples_of_unknown_scale_are_refused(dtype):
    with pytest.raises(ValueError, match="divide it by its full scale"):
        speech.log_mel(np.zeros(400, dtype))
