"""The loss against a sum over tokens, and what each regularizer changes of it."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.speech.config.run import (
    AugmentationConfig,
    LabelNoiseConfig,
    LengthPerturbationConfig,
    SpeechConfig,
)
from gossamer.speech.jobs.fine_tuning.whisper import token_loss

TABLE = np.array([9, 2, 4, 6])  # the token of each label; 9 ends a text
LOGITS = np.random.default_rng(0).normal(size=(12, 12)).astype(np.float32)  # after each token
BATCH = {
    "features": np.tile(np.arange(40.0, dtype=np.float32)[:, None], (2, 1, 3)) + 1,
    "paddings": np.float32(np.arange(40) >= np.array([[20], [40]])),
    "prefix": np.array([[10, 11], [10, 11]]),
    "labels": np.array([[1, 2, 3], [3, 0, 0]]),
    "label_paddings": np.array([[0.0, 0, 0], [0, 1, 1]]),
    "alternatives": np.array([[[2, 2, 0]], [[1, 1, 1]]]),
    "alternative_paddings": np.array([[[0.0, 0, 1]], [[0, 0, 0]]]),
    "step": np.zeros(2, np.int32),
}


def run(length=None, **noise):
    """The loss, and the features and tokens that the network saw."""
    augmentation = AugmentationConfig(0, 0, 0, 0, 0, length or LengthPerturbationConfig())
    config = SpeechConfig(augmentation=augmentation, label_noise=LabelNoiseConfig(**noise))

    def apply(seen, features, tokens):
        seen += [features, tokens]
        return jnp.asarray(LOGITS)[tokens]

    def always_first(labels):
        return jnp.full((2, 4, 4), -jnp.inf).at[..., 1].set(0)

    def call(seen):
        loss = token_loss.loss_function(config, apply, TABLE, always_first)
        return loss(seen, BATCH, jax.random.key(0))[0], *seen

    return jax.device_get(jax.jit(lambda: call([]))())


def by_hand(inputs, targets):
    log_probs = LOGITS - np.log(np.exp(LOGITS).sum(1, keepdims=True))
    return pytest.approx(-log_probs[inputs, targets].mean(), rel=1e-6)


@pytest.mark.slow
def test_the_text_and_its_end_count_but_neither_prefix_nor_padding():
    loss, features, tokens = run()
    assert tokens.tolist() == [[10, 11, 2, 4, 6], [10, 11, 6, 9, 9]]
    assert loss == by_hand([11, 2, 4, 6, 11, 6], [2, 4, 6, 9, 6, 9])
    np.testing.assert_array_equal(features, BATCH["features"])


@pytest.mark.slow
def test_nbest_smoothing_changes_inputs_and_targets():
    assert run(nbest=1.0)[0] == by_hand([11, 4, 4, 11, 2, 2, 2], [4, 4, 9, 2, 2, 2, 9])


@pytest.mark.release
def test_scheduled_sampling_and_switchout_change_the_inputs_alone():
    targets = [2, 4, 6, 9, 6, 9]
    assert run(scheduled_sampling=1.0, ramp="constant")[0] == by_hand([11, 2, 2, 2, 11, 2], targets)
    loss, _, tokens = run(switchout=100.0, switchout_exact=True)
    assert tokens[0].tolist() != [10, 11, 2, 4, 6]
    assert {*tokens[0, 2:]} <= {2, 4, 6}
    assert loss == by_hand([*tokens[0, 1:], *tokens[1, 1:3]], targets)


@pytest.mark.slow
def test_length_perturbation_never_pushes_speech_out_of_the_window():
    longer = LengthPerturbationConfig(1.0, drop_fraction=0, insert_fraction=0.2, insert_run=2)
    short, full = run(longer)[1][..., 0]
    assert [x for x in short[:28] if x] == [*range(1, 21)]
    assert short[28:].tolist() == [1] * 12  # the least value, which is silence
    assert full.tolist() == [*range(1, 41)]
