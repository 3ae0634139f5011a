"""The searches keep all text, and accept the blanks and language models of other toolkits."""

from types import SimpleNamespace

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.speech.decoding import beam_search, density_ratio, greedy_decode, shallow_fusion
from gossamer.speech.runtime.transcriber.scorers import weigh

pytestmark = pytest.mark.slow

TEXT = [1, 2, 3] * 20


def decode(search, blank=0, **options):
    """Decodes 60 labels from 50 frames; a frame holds the number of labels that are due by then."""

    def predictor_step(tokens, written):
        # Counting starts only with the right start symbol.
        written = jnp.where(tokens[:, None] == blank, 0, written + 1)
        return written, written

    def joiner(due, written):
        return 12 * jax.nn.one_hot(jnp.where(written < due, 1 + written % 3, blank)[:, 0], 5)

    encoded = np.arange(1.0, 51).reshape(1, 50, 1) * 6 // 5
    networks = {
        "predictor_step": predictor_step,
        "joiner": joiner,
        "initial_state": np.full((1, 1), 99),
    }
    if search is beam_search:
        options["nbest"] = 1
    run = jax.jit(lambda encoded: search(encoded, np.zeros((1, 50)), **networks, **options))
    return jax.device_get(run(encoded))


def text_of(found):
    return found.labels[found.label_paddings == 0].tolist()


def unigram(*logits):
    return SimpleNamespace(
        step=lambda tokens, state: (jnp.tile(jnp.array(logits, float), (len(tokens), 1)), state),
        initial_state=lambda batch: (),
    )


@pytest.mark.release
@pytest.mark.parametrize("max_symbols_per_frame", [4, None])
def test_there_may_be_more_labels_than_frames(max_symbols_per_frame):
    assert text_of(decode(beam_search, max_symbols_per_frame=max_symbols_per_frame)) == TEXT


@pytest.mark.release
def test_a_zero_in_the_source_model_keeps_the_text():
    external, source = unigram(0, 2, 2, 2, 0), unigram(0, 2, 2, 2, -np.inf)
    fusion = density_ratio(external, source, external_weight=0.5, source_weight=0.3)
    assert text_of(decode(beam_search, fusion=fusion)) == TEXT


@pytest.mark.parametrize(
    ("logit", "weight", "expected"),
    [
        (-np.inf, 0.5, -np.inf),
        (-np.inf, 0.0, 0),
        (-np.inf, -0.5, 0),
        (-1e9, -0.5, 0),
        (-40, -0.5, 20),
    ],
)
def test_a_zero_probability_earns_no_bonus(logit, weight, expected):
    increments, _ = shallow_fusion(unigram(0, logit), weight=weight).step(jnp.zeros(1, int), ((),))
    assert increments.tolist() == [[0, expected]]
    assert weigh(np.array([0, logit]), weight).tolist() == [0, expected]  # the search on the host


@pytest.mark.release
def test_nan_from_a_language_model_shows_in_the_scores():
    fusion = shallow_fusion(unigram(0, 0, 0, 0, np.nan), weight=0.5)
    assert np.isnan(decode(beam_search, fusion=fusion).scores).all()


@pytest.mark.release
@pytest.mark.parametrize("search", [greedy_decode, beam_search])
def test_a_negative_blank_counts_from_the_end(search):
    found = decode(search, blank=4, blank_id=-1)
    assert text_of(found) == TEXT
    assert set(found.labels[found.label_paddings == 1]) == {4}


@pytest.mark.parametrize("search", [greedy_decode, beam_search])
@pytest.mark.parametrize("blank_id", [5, -6])
def test_a_blank_outside_the_vocabulary_is_an_error(search, blank_id):
    with pytest.raises(ValueError, match=f"`blank_id` .* vocabulary of 5, got {blank_id}"):
        decode(search, blank_id=blank_id)


@pytest.mark.release
def test_a_language_model_without_a_blank_is_told_how_to_add_one():
    without, with_blank = unigram(0, 0, 0, 0), unigram(0, 0, 0, 0, -np.inf)
    with pytest.raises(ValueError, match=r"jnp.insert\(logits, 4, -jnp.inf"):
        decode(beam_search, 4, blank_id=-1, fusion=shallow_fusion(without, weight=0.1))
    weights = {"external_weight": 0.5, "source_weight": 0.3}
    with pytest.raises(ValueError, match="got 4 and 5 symbols"):
        decode(beam_search, 4, blank_id=4, fusion=density_ratio(without, with_blank, **weights))
    fusion = density_ratio(with_blank, with_blank, **weights)
    assert text_of(decode(beam_search, 4, blank_id=4, fusion=fusion)) == TEXT


@pytest.mark.release
@pytest.mark.parametrize("search", [greedy_decode, beam_search])
def test_the_joiner_may_use_flax_modules(search, key, nnx):
    def run(layer):
        return search(
            np.random.default_rng(0).standard_normal((1, 4, 5), np.float32),
            np.zeros((1, 4)),
            predictor_step=lambda tokens, state: (jax.nn.one_hot(tokens, 5), state),
            joiner=lambda frames, prefixes: layer(frames + prefixes),
            initial_state=(),
        ).labels

    linen = nn.Sequential([nn.Dropout(0.5, deterministic=True), nn.Dense(5)])
    variables = linen.init(key, np.ones((1, 5)))
    linear = nnx.Linear(5, 5, rngs=nnx.Rngs(0))
    linear.kernel[...] = variables["params"]["layers_1"]["kernel"]
    module = nnx.Sequential(nnx.Dropout(0.5, rngs=nnx.Rngs(0)), linear)
    module.eval()
    np.testing.assert_array_equal(nnx.jit(run)(module), jax.jit(nn.apply(run, linen))(variables))
