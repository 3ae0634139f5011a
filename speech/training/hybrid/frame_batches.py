"""Batches of recordings with frame targets, for acoustic models.

Batch ``i`` is a function of the seed and ``i``: a run that resumes sees the batches that it would
have seen. In each epoch every length bucket is shuffled and cut into batches, the last one filled
up with rows of the same bucket, and the batches of all buckets are shuffled. Under speed
perturbation each frame takes the target of the original frame that it came from.

    waveform           [learners, rows, samples] float32
    waveform_paddings  [learners, rows, samples] float32, 1 where padded
    targets            [learners, rows, frames] int32, -1 where there is none
"""

from collections.abc import Iterator, Sequence

import numpy as np

from ....core.training.numbered_batches import NumberedBatches
from ...audio.waveform_batches import pad_rows
from ...corpora.corpus import Utterances
from ...features.augmentation import speed_perturb
from ..frame_targets import num_frames, stretch

NO_TARGET = -1


class FrameBatches(NumberedBatches):
    """Endless batches of recordings with the tied state of each frame, by number.

    Args:
        utterances: the recordings.
        targets: of each recording, `num_frames` long; None leaves it out.
        sample_rate: Hz of the recordings.
        buckets: longest row in seconds and number of rows (over all learners), ascending.
        num_learners: must divide every number of rows.
        seed: of the order and the speeds.
        speed: range of the uniformly drawn speed; (1, 1) leaves recordings as they are, and none is
            slowed down beyond the last bucket.
    """

    def __init__(
        self,
        utterances: Utterances,
        targets: Sequence[np.ndarray | None],
        *,
        sample_rate: int,
        buckets: Sequence[tuple[float, int]],
        num_learners: int = 1,
        seed: int = 0,
        speed: tuple[float, float] = (1.0, 1.0),
    ):
        """Sorts the recordings into buckets by length, and counts the batches of an epoch.

        Recordings without targets, or longer than the last bucket, are left out.
        """
        for _, rows in buckets:
            if rows % num_learners:
                raise ValueError(
                    f"`buckets` must have multiples of {num_learners} learners as rows, got {rows}."
                )
        self._utterances, self._targets = utterances, targets
        self._rate, self._buckets = sample_rate, list(buckets)
        self._learners, self._seed, self._speed = num_learners, seed, speed
        bounds, seconds = [longest for longest, _ in buckets], np.asarray(utterances.seconds)
        # A bucket must hold a recording at its lowest speed. Slowing stops at the last bucket's
        # length, so that it excludes no recording.
        slowest_seconds = np.maximum(seconds, np.minimum(seconds / speed[0], bounds[-1]))
        bucket_indices = np.searchsorted(bounds, slowest_seconds)
        self._members = [
            [
                index
                for index in np.flatnonzero(bucket_indices == k).tolist()
                if targets[index] is not None
            ]
            for k in range(len(buckets))
        ]
        if not any(self._members):
            raise ValueError(
                "`utterances` must hold one with targets that is not longer than the last bucket, "
                f"{buckets[-1][0]} s."
            )
        # Rounded up, since the last batch of a bucket is filled with repeated rows.
        self._per_pass = sum(
            -(-len(members) // rows)
            for members, (_, rows) in zip(self._members, buckets, strict=True)
        )
        # The epoch that was planned last, with the bucket and the rows of each of its batches.
        self._pass: tuple[int, list[tuple[int, list[int]]]] | None = None

    def load(self, number: int) -> dict[str, np.ndarray]:
        """See `NumberedBatches.load`."""
        epoch, place = divmod(number, self._per_pass)
        planned = self._pass  # read once, since another thread may be in the next epoch
        if planned is None or planned[0] != epoch:
            planned = self._pass = epoch, self._plan(epoch)
        bucket, members = planned[1][place]
        random = np.random.default_rng([self._seed, number, 1])
        return self._read(bucket, members, random)

    def first(self, seconds: float) -> Iterator[dict[str, np.ndarray]]:
        """The first batches, up to `seconds` of audio or one epoch, without the learner axis."""
        for number in range(self._per_pass):
            rows = {name: np.concatenate(x) for name, x in self.load(number).items()}
            yield rows
            seconds -= np.sum(rows["waveform_paddings"] == 0) / self._rate
            if seconds <= 0:
                return

    def _plan(self, epoch: int) -> list[tuple[int, list[int]]]:
        """The batches of an epoch: bucket and rows of each."""
        random = np.random.default_rng([self._seed, epoch, 0])
        batches = []
        for bucket, members in enumerate(self._members):
            if not members:
                continue
            rows = self._buckets[bucket][1]
            order = random.permutation(members)
            order = np.resize(order, -(-len(order) // rows) * rows)  # filled with the first again
            batches += [(bucket, part.tolist()) for part in order.reshape(-1, rows)]
        return [batches[index] for index in random.permutation(len(batches))]

    def _read(
        self, bucket: int, members: list[int], random: np.random.Generator
    ) -> dict[str, np.ndarray]:
        """Loads a bucket's recordings `members` at random speeds, and stretches their targets.

        Returns `waveform` and `waveform_paddings` ``[learners, rows, samples]``, and the tied
        states as `targets` ``[learners, rows, frames]``, `NO_TARGET` where padded.
        """
        seconds, rows = self._buckets[bucket]
        max_samples = int(seconds * self._rate)
        max_frames = num_frames(max_samples, self._rate)
        sounds, states = [], []
        for index in members:
            sound, original_targets = self._utterances[index].waveform, self._targets[index]
            assert original_targets is not None
            slowest, fastest = self._speed
            speed = random.uniform(slowest, fastest) if slowest < fastest else slowest
            # A recording is never slowed beyond the bucket's length.
            speed = max(speed, len(sound) / max_samples)
            sound = speed_perturb(sound, self._rate, speed=speed)[:max_samples]
            new_frames = min(num_frames(len(sound), self._rate), max_frames)
            sounds.append(sound)
            states.append(stretch(original_targets, speed, new_frames))
        waveform, paddings = pad_rows(sounds, (rows, max_samples))
        targets, missing = pad_rows(states, (rows, max_frames), np.int32)
        targets[missing == 1] = NO_TARGET
        batch = {"waveform": waveform, "waveform_paddings": paddings, "targets": targets}
        return {name: x.reshape(self._learners, -1, x.shape[1]) for name, x in batch.items()}
