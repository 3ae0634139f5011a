"""The policies of arXiv:2108.12074 against its section 3, written out in NumPy."""

import jax
import numpy as np
import pytest
from scipy.special import expit

from gossamer.core.jax_tools.trees import named_leaves
from gossamer.speech.config.hybrid import AcousticModelConfig
from gossamer.speech.config.transducer import TransducerConfig
from gossamer.speech.networks import acoustic, layers
from gossamer.speech.networks.acoustic_model import AcousticModel
from gossamer.speech.networks.policies import LSTM_POLICIES, with_policy
from gossamer.speech.networks.transducer import Transducer

from ...arrays import draw

DROPOUT = 0.25
LOW, HIGH = -0.6, 0.9  # learned clips; zero is one of the 16 levels between them
MAXIMUM = 0.8  # a calibrated clip
FEATURES, PADDINGS = draw(1, 7, 5), np.zeros((1, 7), np.float32)


def linear(y, low, high, levels):
    steps = (levels - 1) / (high - low)
    return np.clip(np.round((y - low) * steps) / steps + low, low, high)


def symmetric(alpha):
    return lambda y: linear(y, -alpha, alpha, 15)


def pact(y):
    return linear(y, LOW, HIGH, 16)


def sawb(w):
    alpha = 12.035 * np.sqrt(np.mean(w**2)) - 12.03 * np.mean(np.abs(w))
    return symmetric(min(alpha, np.abs(w).max()))(w)


def bidirectional_lstm(params, xs, of_weights, of_inputs, of_hidden):
    outputs = []
    for direction, order in enumerate((1, -1)):
        w, r = (of_weights(params[name][direction]) for name in ("kernel", "recurrent"))
        h = c = np.zeros(len(r))
        hs = []
        for x in xs[::order]:
            z = of_inputs(x) @ w + of_hidden(h) @ r + params["bias"][direction]
            i, f, g, o = np.split(z, 4)
            c = expit(f) * c + expit(i) * np.tanh(g)
            h = expit(o) * np.tanh(c)
            hs.append(h)
        outputs.append(hs[::order])
    return np.hstack(outputs)


def dense(params, x, of_weights=np.asarray):
    return x @ of_weights(params["kernel"]) + params["bias"]


def kept(shape):
    return np.random.default_rng(0).random(shape) >= DROPOUT


def encoder(params, name, p):
    """Returns the outputs of two layers under dropout at `p`, and the quantizer of later inputs."""
    learned, maxima = (sawb, pact, pact), (sawb, symmetric(MAXIMUM), symmetric(MAXIMUM))
    bounded = sawb, symmetric(1 / (1 - p)), symmetric(1)
    first, later = {
        "int4_sawb": (maxima, maxima),
        "int4_pact": (learned, learned),
        "int4_bac": (learned, bounded),
        "int4_bac_float_first": ((np.asarray,) * 3, bounded),
    }[name]
    x = FEATURES[0]
    for layer, quantizers in {"encoder_1": first, "encoder_2": later}.items():
        x = bidirectional_lstm(params[layer], x, *quantizers)
        x = x * kept(x.shape) / (1 - p) if p else x
    return x, later[1]


def variables_of(model, *more):
    shapes = jax.eval_shape(model.init, jax.random.key(0), FEATURES, PADDINGS, *more)
    generator, ends = (
        np.random.default_rng(1),
        {"clip_low": LOW, "clip_high": HIGH, "clip": MAXIMUM},
    )
    params = jax.tree.map(lambda x: generator.standard_normal(x.shape, "f"), shapes["params"])
    clips = jax.tree.map_with_path(
        lambda path, x: np.full(x.shape, ends[path[-1].key], "f"), shapes.get("clips", {})
    )
    return {"params": params, "clips": clips | {"weights": {}}}


@pytest.fixture
def apply(monkeypatch):
    monkeypatch.setattr(layers, "draw_mask", lambda _key, _probability, shape: kept(shape))

    @jax.jit(static_argnums=(0, 2, 3))
    def run(model, variables, p, method=None):
        options = {"deterministic": not p, "rngs": {"dropout": jax.random.key(0)}, "method": method}
        return with_policy(model, model.policy).apply(variables, FEATURES, PADDINGS, **options)

    return run


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "p"),
    [("int4_sawb", DROPOUT), ("int4_pact", DROPOUT), ("int4_bac", DROPOUT), ("int4_bac", 0)],
)
def test_a_hybrid_is_the_papers(apply, name, p):
    model = AcousticModel(AcousticModelConfig(2, 6, 32, DROPOUT), 9, LSTM_POLICIES.get(name))
    variables = variables_of(model)
    params = variables["params"]
    x, of_inputs = encoder(params, name, p)
    x = dense(params["bottleneck"], of_inputs(x), sawb)
    logits = dense(params["states"], of_inputs(x) if name == "int4_sawb" else pact(x), sawb)
    # Sums of 32 terms near one, in float32; a single wrong code would move them by 0.03.
    np.testing.assert_allclose(apply(model, variables, p)[0], logits, atol=5e-5)


def transducer(name, **options):
    config = TransducerConfig(
        2, 6, predictor_size=4, joiner_size=8, dropout=DROPOUT, dropconnect=0.0, **options
    )
    return Transducer(config, 5, LSTM_POLICIES.get(name))


@pytest.mark.release
def test_a_transducer_is_the_papers(apply):
    model = transducer("int4_bac_float_first")
    variables = variables_of(model, np.ones((1, 2), int))
    assert not named_leaves(variables["clips"])  # nothing to calibrate or to learn
    x, _ = encoder(variables["params"], "int4_bac_float_first", DROPOUT)
    encoded, _ = apply(model, variables, DROPOUT, "encode")
    expected = dense(variables["params"]["encoder_projection"], x)
    np.testing.assert_allclose(encoded[0], expected, atol=5e-5)  # as above


@pytest.mark.slow
def test_learned_clips_have_the_gradients_of_a_clamp():
    quantizer = LSTM_POLICIES["int4_pact"].activation("encoder_2/input")
    y, upstream = draw(40), draw(40, seed=1)
    gradient = jax.jit(jax.grad(lambda clips, y: quantizer.apply(clips, y) @ upstream, (0, 1)))
    clips, inputs = gradient({"clip_low": LOW, "clip_high": HIGH}, y)
    # Sums of 40 terms that partly cancel, in float32.
    np.testing.assert_allclose(clips["clip_low"], upstream[y < LOW].sum(), atol=1e-5)
    np.testing.assert_allclose(clips["clip_high"], upstream[y > HIGH].sum(), atol=1e-5)
    np.testing.assert_allclose(inputs, upstream * (y > LOW) * (y < HIGH), rtol=1e-6)


def test_networks_without_the_bound_are_refused():
    with pytest.raises(ValueError, match=r"one of .*int2, got 'int4_bac'"):
        acoustic.network(AcousticModelConfig(encoder="whisper-tiny"), 9, "int4_bac")
    with pytest.raises(ValueError, match=r"look-ahead.*choose int4_pact"):
        variables_of(transducer("int4_bac", bidirectional=False, lookahead=2), np.ones((1, 2), int))
