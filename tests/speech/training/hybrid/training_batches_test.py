"""The batches of a hybrid's run."""

import jax
import numpy as np
import pytest

from gossamer.speech.config.hybrid import HybridRun
from gossamer.speech.config.run import DataConfig, LearnersConfig
from gossamer.speech.corpora.corpus import Utterance, Utterances
from gossamer.speech.features import mel
from gossamer.speech.training.frame_targets import num_frames
from gossamer.speech.training.hybrid import frame_loss

BUCKETS = ((0.5, 4), (1.0, 2))


@pytest.fixture(scope="module")
def utterances():
    lengths = [2000, 2500, 3000, 3500, 3900, 6000, 7900]
    return Utterances.of(
        Utterance(
            str(k),
            "a text that is too dense for the labels of any bucket",
            np.full(length, (k + 1) / 10, np.float32),
            8000,
        )
        for k, length in enumerate(lengths)
    )


def targets_of(utterances):
    """Frame t of utterance k has the target 100 k + t."""
    return [
        100 * k + np.arange(num_frames(len(utterance.waveform), 8000), dtype=np.int32)
        for k, utterance in enumerate(utterances)
    ]


def configure(*, speed=(1.0, 1.0), num_learners=2, **options):
    learners = LearnersConfig(number=num_learners, readers=0)
    return HybridRun(DataConfig(buckets=BUCKETS, speed=speed), learners=learners, **options)


def make(utterances, targets=None, *, by_learner=False, **options):
    targets = targets_of(utterances) if targets is None else targets
    config = configure(**options)
    return frame_loss.training_batches(config, utterances, targets, by_learner=by_learner)


def rows(batch):
    """Each row's utterance and its valid targets."""
    names = "waveform", "targets", "target_paddings"
    arrays = (batch[name].reshape(-1, batch[name].shape[-1]) for name in names)
    for sound, targets, paddings in zip(*arrays, strict=True):
        yield round(float(sound.max()) * 10) - 1, targets[paddings == 0]


@pytest.mark.slow
@pytest.mark.parametrize("samples", [199, 200, 280, 360, 8000, 8079, 8080])
def test_frames_are_those_of_the_features(samples):
    sound = np.zeros(max(samples, 200), np.float32)
    if samples >= 200:
        inputs, _ = jax.eval_shape(mel.extract, sound[:samples])
        assert num_frames(samples, 8000) == len(inputs)
    else:
        assert num_frames(samples, 8000) == 0


def test_every_recording_comes_with_its_targets(utterances):
    batches, targets, seen = make(utterances), targets_of(utterances), set()
    for _ in range(4):  # two passes, with five short ones for four rows and two long ones for two
        batch = next(batches)
        assert batch["waveform"].shape[0] == 2
        for index, found in rows(batch):
            seen.add(index)
            np.testing.assert_array_equal(found, targets[index])
    assert seen == set(range(7))


def test_one_epoch_has_every_recording(utterances):
    batches = frame_loss.one_epoch(configure(), utterances, targets_of(utterances))
    assert {index for batch in batches for index, _ in rows(batch)} == set(range(7))


def test_an_asynchronous_learner_reads_its_rows_of_the_same_batches(utterances):
    batch, shard = next(make(utterances)), make(utterances, by_learner=True)
    np.testing.assert_equal(shard(1, 0), {name: x[1] for name, x in batch.items()})


@pytest.mark.slow
def test_no_recording_is_slowed_down_beyond_the_last_bucket(utterances):
    batches = make(utterances, speed=(0.5, 0.6))
    seen = {found[0] // 100: len(found) for _ in range(20) for _, found in rows(next(batches))}
    assert set(seen) == set(range(7))
    assert seen[6] >= num_frames(7900, 8000)


@pytest.mark.slow
def test_a_position_can_be_resumed(utterances):
    one, other = make(utterances, speed=(0.9, 1.1)), make(utterances, speed=(0.9, 1.1))
    for _ in range(4):
        next(one)
    state = one.get_state()
    other.set_state(state)
    for _ in range(4):
        for x, y in zip(next(one).values(), next(other).values(), strict=True):
            np.testing.assert_array_equal(x, y)


def test_at_another_speed_targets_go_along(utterances):
    batches = make(utterances, speed=(1.25, 1.25))
    targets = targets_of(utterances)
    for _ in range(3):
        for index, found in rows(next(batches)):
            length = num_frames(round(len(utterances[index].waveform) / 1.25), 8000)
            assert abs(len(found) - length) <= 1
            # 20 ms of the faster sound are 25 ms of the slower.
            np.testing.assert_allclose(
                found - 100 * index, 1.25 * np.arange(len(found)), atol=1.0 + 1e-3
            )
            assert found.max() <= targets[index].max()


def test_what_has_no_targets_is_left_out(utterances):
    targets = [None if k < 3 else x for k, x in enumerate(targets_of(utterances))]
    batches = make(utterances, targets)
    seen = {index for _ in range(4) for index, _ in rows(next(batches))}
    assert seen == {3, 4, 5, 6}


def test_refusals(utterances):
    with pytest.raises(ValueError, match="3 learners"):
        frame_loss.training_batches(configure(num_learners=3), utterances, targets_of(utterances))
    with pytest.raises(ValueError, match="must hold one with targets"):
        frame_loss.training_batches(configure(), utterances, [None] * 7)
