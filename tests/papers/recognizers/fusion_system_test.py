"""Mapped retrainings take the steps of a loop, and the validation loss chooses how many."""

import dataclasses
import itertools

import jax
import numpy as np
import optax
import pytest

from gossamer import speech
from gossamer.papers import mapped_runs
from gossamer.papers.recognizers import fusion_data, fusion_system, fusion_training
from gossamer.papers.recognizers.fusion_system import SMALL, TAILORED, Steps, Systems
from gossamer.papers.trials import Trials

LENGTHS = 10, 20, 40, 80


@pytest.mark.slow
@pytest.mark.parametrize(
    ("losses", "steps"),
    [
        pytest.param([1.0, 0.9, 0.89], 20, id="levels off"),
        pytest.param([1.0, 1.1], 10, id="overfits"),
        pytest.param([1.0, 0.9, 0.8, 0.79], 40, id="levels off at last"),
        pytest.param([1.0, 0.9, 0.8, 0.7], 80, id="keeps falling"),
    ],
)
def test_retraining_ends_where_twice_the_steps_gain_little(losses, steps, tmp_path, monkeypatch):
    def validate(self, name, policy, length):
        return losses[LENGTHS.index(length)] if policy else 1 / length

    monkeypatch.setattr(Systems, "_validate", validate)
    systems = Systems(
        fusion_data.load(None, 1), SMALL, Steps(1, 1, 1, 1, LENGTHS), Trials(tmp_path)
    )
    assert systems.convergence["transducer"] == {
        "steps": steps,
        "losses": losses,
        "float": 1 / steps,
    }


def read_speech(systems, seed):
    options = {"batch_size": 16, "batch_seconds": 64, "num_buckets": 1, "row_multiple": 1}
    for x in speech.batches(
        systems.corpus, frozen_encoder="english", seed=seed, num_readers=0, **options
    ):
        yield np.float32(x["frames"]), x["frame_paddings"], x["labels"]


@pytest.mark.slow
def test_the_timed_recordings_have_the_frames_of_the_frozen_encoder():
    corpus = speech.open_data("prompts")
    corpus = dataclasses.replace(corpus, train=corpus.train[:1])
    real = next(speech.batches(corpus, batch_size=1, frozen_encoder="english", num_readers=0))
    recipe = dataclasses.replace(SMALL, recordings=1, batch_seconds=corpus.train.seconds[0])
    timed = jax.eval_shape(lambda: fusion_system.make_recordings(recipe, 1)).frames
    assert timed.dtype == real["frames"].dtype
    assert timed.shape == pytest.approx(real["frames"].shape, abs=5)  # Batches round up to 0.1 s.


def read_transcripts(systems, seed):
    labels = systems.corpus.vocabulary.encode(" ".join(systems.corpus.train.texts))
    generator = np.random.default_rng(seed)
    while True:
        starts = generator.integers(len(labels), size=16)
        yield (np.stack([np.roll(labels, -start)[:80] for start in starts]),)


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "policy", "loss", "read"),
    [
        ("transducer", None, fusion_training.transducer_loss, read_speech),
        ("source", TAILORED, fusion_training.language_model_loss, read_transcripts),
    ],
    ids=["speech", "text"],
)
def test_mapped_runs_take_the_steps_of_a_loop(
    name, policy, loss, read, tmp_path, map_as_on_an_accelerator, monkeypatch
):
    systems = Systems(fusion_data.load(None, 1), SMALL, Steps(1, 1, 1, 1, (3, 6)), Trials(tmp_path))
    start = jax.jit(systems.models[name].init)(jax.random.key(0), *next(read(systems, 0)))
    monkeypatch.setattr(systems, "pretrain", lambda _: start)
    map_as_on_an_accelerator()
    monkeypatch.setattr(mapped_runs, "_count_fitting", lambda *_: 2)  # which saves a compilation
    trained = systems._retrain_for(3, name, policy, [0, 1])

    model, adam = fusion_system.with_policy(systems.models[name], policy), fusion_training._ADAM

    @jax.jit
    def take_step(variables, state, inputs, key, rate):
        updates, state = adam.update(jax.grad(loss)(variables, model, inputs, key), state)
        return jax.tree.map(lambda x, update: x - rate * update, variables, updates), state

    def distance(first, second):
        return float(optax.tree.norm(optax.tree.sub(*jax.device_get((first, second)))))

    rates = SMALL.retraining_rate * np.float32([1 / 1.3, 2 / 2.7, 1 / 2.7])  # The peak is at 0.3.
    for seed, found in enumerate(trained, start=1):
        calibration, *batches = itertools.islice(read(systems, seed), 4)
        first = fusion_system._calibrate(model, start, calibration) if policy else start
        expected, state = first, adam.init(first)
        keys = jax.random.split(jax.random.key(seed), 3)
        for inputs, key, rate in zip(batches, keys, rates, strict=True):
            expected, state = take_step(expected, state, inputs, key, rate)
        # Adam magnifies the rounding errors of gradients near zero.
        assert distance(found, expected) < 1e-3 * distance(first, expected)
