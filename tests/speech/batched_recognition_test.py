"""A transducer decodes recordings together, finds what it finds alone, and spins no threads."""

import collections

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer import speech
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.runtime.numpy_layers import ArrayNetwork, Layers
from gossamer.speech.runtime.transcriber.numpy_front_end import FeatureStream

NAMES = "vm-goodbye", "auth-thankyou", "agent-pass", "vm-no", "vm-deleted", "vm-sorry", "minutes"
WAVEFORMS = [speech.audio.read(PROMPTS / f"{name}.flac", 8000) for name in NAMES]
WAVEFORMS[3:3] = [np.zeros(0, np.float32), WAVEFORMS[0][:100]]  # no frame at all


def assert_finds_the_same_alone(recognizer, nbest):
    together = list(recognizer.transcribe_all(WAVEFORMS, 8000, nbest=nbest))
    assert len({found.text for found in together}) > 3
    for found, waveform in zip(together, WAVEFORMS, strict=True):
        alone = recognizer.transcribe(waveform, 8000, nbest=nbest)
        assert [word[:3] for word in found.words] == [word[:3] for word in alone.words]
        assert [x.text for x in found.alternatives] == [x.text for x in alone.alternatives]
        # A float product of other sizes adds in another order, and a score sums hundreds of them.
        np.testing.assert_allclose(
            *(
                [x.score for x in each.alternatives] + [word.confidence for word in each.words]
                for each in (found, alone)
            ),
            atol=1e-3,
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "options", "nbest"),
    [
        ("prompts", {"beam": 1}, 1),
        ("prompts", {"beam": 4}, 4),
        ("prompts", {"beam": 4, "words": ["pound"]}, 1),
        pytest.param("english-transducer", {}, 2, marks=pytest.mark.release),  # with fusion
    ],
)
def test_a_batch_gives_the_transcripts_of_single_recordings(model, options, nbest):
    assert_finds_the_same_alone(speech.load(model, vad=False, **options), nbest)


class WithBatchMaximum(nn.Module):
    """Scales by the largest value of a whole batch, as a quantizer with one dynamic scale does."""

    def setup(self):
        self.dense, self.embed, self.output = nn.Dense(16), nn.Embed(29, 16), nn.Dense(29)

    def encode(self, features, paddings):
        encoded = self.dense(features)[:, ::8]
        return 4 * encoded / jnp.abs(encoded).max(), paddings[:, ::8]

    def initial_state(self, batch):
        return ()

    def predict_step(self, tokens, state):
        predicted = self.embed(tokens)
        return 3 * predicted / predicted.max(), state

    def join(self, encoded, predicted):
        hidden = encoded + predicted
        return (24 * self.output(hidden / jnp.abs(hidden).max())).at[:, 0].add(12)

    def __call__(self, features, paddings):
        predicted, _ = self.predict_step(jnp.zeros(1, jnp.int32), ())
        return self.join(self.encode(features, paddings)[0][:, 0], predicted)


@pytest.mark.release
def test_no_recording_affects_another_through_a_users_module(tmp_path):
    module, inputs = WithBatchMaximum(), (jnp.ones((1, 8, 240)), jnp.zeros((1, 8)))
    variables = jax.jit(module.init)(jax.random.key(0), *inputs)
    corpus = speech.open_data("prompts", features=speech.Features())
    speech.save(tmp_path / "mine", module, variables, corpus)
    assert_finds_the_same_alone(speech.load(tmp_path / "mine", module=module, beam=3, vad=False), 3)


@pytest.mark.slow
@pytest.mark.parametrize("beam", [1, 4])
def test_sixteen_recordings_take_about_the_network_calls_of_one(beam, monkeypatch):
    calls, lstm = collections.Counter(), Layers.lstm

    def count_step(network, **inputs):
        calls["steps"] += 1
        return network.run(**inputs)

    def count_layer(*arguments, **options):
        calls["layers"] += 1
        return lstm(*arguments, **options)

    monkeypatch.setattr(ArrayNetwork, "__call__", count_step)
    monkeypatch.setattr(Layers, "lstm", count_layer)
    recognizer = speech.load("prompts", beam=beam, vad=False)
    utterance = speech.open_data("prompts").dev[0]._replace(waveform=WAVEFORMS[1])
    recognizer.transcribe(utterance.waveform, 8000)
    of_one = calls.copy()
    for decode in (
        lambda: list(recognizer.transcribe_all([utterance.waveform] * 16, 8000)),
        lambda: recognizer.evaluate([utterance] * 16),
    ):
        calls.clear()
        decode()
        assert calls["layers"] == of_one["layers"]
        assert calls["steps"] < 1.5 * of_one["steps"]  # greedy search looks less far ahead


@pytest.mark.slow
@pytest.mark.parametrize("model", ["prompts", "hybrid"])
def test_blas_has_one_thread_in_our_calls_and_the_users_between_them(
    model, count_blas_threads, monkeypatch
):
    inside, between = [], []

    def watch(owner, name):
        method = getattr(owner, name)

        def watched(*arguments, **options):
            inside.append(count_blas_threads())
            return method(*arguments, **options)

        monkeypatch.setattr(owner, name, watched)

    watch(FeatureStream, "log_mel")
    watch(Layers, "lstm")
    recognizer, waveform = speech.load(model), WAVEFORMS[1]

    def watching(items):
        for item in items:
            between.append(count_blas_threads())
            yield item

    for call in (
        lambda: list(watching(recognizer.transcribe_all(watching([waveform] * 2), 8000))),
        lambda: list(watching(recognizer.stream(watching([waveform]), 8000))),
        lambda: recognizer.align(waveform, "thank you", 8000),
    ):
        inside.clear()
        call()
        between.append(count_blas_threads())
        assert set().union(*inside) == {1}
    assert set().union(*between) == {2}
