"""Batches of a corpus for a training script, with buckets that are fitted to the recordings.

Each bucket is one batch shape, and so costs one compilation. `loader` plans and reads the batches.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Literal

import numpy as np

from ...core.guards import extras
from ..corpora.corpus import Corpus, Utterances
from ..graphs.hmm.frame_alignment import FrameAlignment
from ..runtime import trunk
from .batch_reading import Batch, Encode

with extras.needed("speech"):
    import grain

    from . import loader  # which would name another extra that has grain

_SPLITS = "train", "dev", "test"
_BOUNDS_PER_SECOND = 10  # Buckets end at tenths of a second.
_FITTING_TEXTS = 0.98  # share of texts that fit the bucket of their audio; the others move up


def batches(
    corpus: Corpus,
    split: Literal["train", "dev", "test"] = "train",
    *,
    batch_size: int,
    num_devices: int | None = None,
    num_buckets: int = 3,
    max_seconds: float = math.inf,
    seed: int = 0,
    shuffle: bool = True,
    num_epochs: int | None = None,
    speed: tuple[float, float] = (1.0, 1.0),
    alternatives: Mapping[str, Sequence[str]] | None = None,
    frozen_encoder: str | None = None,
    alignment: FrameAlignment | None = None,
) -> grain.DatasetIterator[Batch]:
    """Returns padded batches of recordings of similar length, loaded in the background.

    The batches depend only on the arguments. To resume a run, store the iterator's `get_state()`
    in the checkpoint, and pass it to `set_state`.

    Args:
        corpus: the result of `open_data`.
        split: the split to read.
        batch_size: recordings in a batch, over all devices.
        num_devices: size of a leading device axis, for `pmap` or `shard_map`; by default there is
            no such axis. It must divide `batch_size`.
        num_buckets: most batch shapes. More buckets mean less padding and more compilations.
        max_seconds: longer recordings are left out, with a warning that counts them.
        seed: seed of the order and of the speeds.
        shuffle: whether to shuffle each epoch.
        num_epochs: passes over the split; by default the iterator never ends. The last batch of
            each bucket is filled with repeated recordings, so collect results by ``index``.
        speed: range of the speed perturbation, such as (0.9, 1.1).
        alternatives: n-best lists for `nbest_smooth`, as texts by the name of the utterance.
        frozen_encoder: the ``config.trunk`` of a transducer that reads a frozen encoder's frames.
        alignment: the result of `align_frames`, for the frame targets of an `AcousticModel`.

    Returns:
        An iterator of dictionaries of NumPy arrays, whose first axis is the batch, or whose first
        two are ``[num_devices, batch_size // num_devices]``. Paddings are 1 at padded positions.

        - ``waveform`` and ``waveform_paddings``, ``[..., samples]``. With a frozen encoder,
          ``frames`` ``[..., frames, size]`` and ``frame_paddings`` replace them.
        - ``labels`` and ``label_paddings``, ``[..., U]``; labels are padded with the blank, 0.
        - ``index``, each recording's position in the split.
        - With n-best lists, ``alternatives`` and ``alternative_paddings``, ``[..., n, U]``.
        - With an alignment, ``targets`` and ``target_paddings``, ``[..., frames]``: the tied state
          of each frame of `features.extract`, also under speed perturbation.

    Example:
        >>> corpus = gossamer.speech.open_data("prompts")
        >>> stream = gossamer.speech.batches(corpus, batch_size=8, num_devices=2)
        >>> next(stream)["waveform"].shape[:2]
        (2, 4)
    """
    if split not in _SPLITS:
        raise ValueError(f"`split` must be one of {', '.join(_SPLITS)}, got {split!r}.")
    if batch_size < 1 or num_buckets < 1:
        raise ValueError(
            f"`batch_size` and `num_buckets` must be positive, got {batch_size} and {num_buckets}."
        )
    if num_devices is not None and (num_devices < 1 or batch_size % num_devices):
        raise ValueError(
            f"`num_devices` must divide `batch_size`, got {num_devices} and {batch_size}."
        )
    utterances: Utterances = getattr(corpus, split)
    if alignment is not None and alignment.texts != tuple(utterances.texts):
        raise ValueError(
            f"`alignment` is not of the split {split} of {corpus.name}; it serves only the split "
            "train of the corpus that `align_frames` was given."
        )
    is_kept = utterances.seconds <= max_seconds
    if not is_kept.any():
        remedy = "raise `max_seconds`" if len(utterances) else "name some in the column `split`"
        raise ValueError(f"the split {split} of {corpus.name} has no recording to read; {remedy}.")
    seconds = utterances.seconds[is_kept]
    bounds = np.minimum(fit_bounds(seconds, num_buckets), max_seconds)
    text_lengths = np.array([len(text) for text in utterances.texts])[is_kept]
    return loader.batches(
        utterances,
        corpus.vocabulary,
        sample_rate=corpus.sample_rate,
        buckets=[(bound, batch_size) for bound in bounds],
        labels_per_second=_fit_label_rate(seconds, text_lengths, bounds),
        on_error="raise" if is_kept.all() else "skip",
        num_learners=num_devices,
        seed=seed,
        shuffle=shuffle,
        num_epochs=num_epochs,
        speed=speed,
        alternatives=alternatives,
        with_index=True,
        targets=None if alignment is None else alignment.targets,
        encode=_find_encoder(frozen_encoder, corpus, is_perturbed=tuple(speed) != (1, 1)),
    )


def fit_bounds(seconds: np.ndarray, num_buckets: int) -> np.ndarray:
    """Returns the ascending lengths of buckets in seconds, of which the last holds any recording.

    Bounds are added one at a time, each where it saves the most padding.
    """
    rounded = np.ceil(seconds * _BOUNDS_PER_SECOND) / _BOUNDS_PER_SECOND
    lengths, counts = np.unique(rounded, return_counts=True)

    def padded_seconds(bounds: np.ndarray) -> float:
        return float(counts @ bounds[np.searchsorted(bounds, lengths)])

    bounds = lengths[-1:]
    for _ in range(num_buckets - 1):
        bounds = min((np.union1d(bounds, [length]) for length in lengths), key=padded_seconds)
    return bounds


def _fit_label_rate(seconds: np.ndarray, text_lengths: np.ndarray, bounds: np.ndarray) -> float:
    """Returns the labels per second of a bucket, such that the last bucket holds any text."""
    bucket_seconds = bounds[np.searchsorted(bounds[:-1], seconds)]
    usual = np.quantile(text_lengths / bucket_seconds, _FITTING_TEXTS)
    return float(max(usual, text_lengths.max() / bounds[-1]))


def _find_encoder(name: str | None, corpus: Corpus, *, is_perturbed: bool) -> Encode | None:
    """Returns a frozen encoder's function, which caches its frames if recordings come again."""
    if name is None:
        return None
    encoder = trunk.find(name)
    if encoder.sample_rate != corpus.sample_rate:
        raise ValueError(
            f"`frozen_encoder` {name} needs {encoder.sample_rate} Hz, got {corpus.sample_rate}; "
            "pass that `sample_rate` to `open_data`."
        )
    return encoder.encode if is_perturbed else encoder.recall
