"""Loading of a planned batch: audio, speed perturbation, splicing and padding.

A `PlannedBatch` names a bucket, and has an `Item` for each row: the utterances to join, the
silences between them, and a speed and tempo. *Alternatives* are n-best hypotheses for label
smoothing, and *targets* are the tied HMM states of frames.

References:
    T. Ko et al., "Audio Augmentation for Speech Recognition", 2015.
"""

from collections.abc import Callable, Sequence

import numpy as np

from ...core.training.row_reader import RowReader
from ..audio.waveform_batches import pad_rows
from ..corpora.alternatives import Alternatives, join
from ..corpora.alternatives import encode as encode_alternatives
from ..corpora.corpus import Utterance, Utterances
from ..features.augmentation import tempo_perturb
from ..features.resampling import change_speed
from ..runtime.trunk import num_frames
from ..text import Vocabulary
from . import frame_targets
from .batch_plan import Bucket, Item, PlannedBatch
from .buffer_pool import BufferPool

Batch = dict[str, np.ndarray]
Encode = Callable[[np.ndarray], np.ndarray]  # [samples] -> [frames, size]


def read_batch(
    step: int,
    planned: PlannedBatch,
    *,
    utterances: Utterances,
    usable: Sequence[int],
    vocabulary: Vocabulary | None,
    sample_rate: int,
    buckets: Sequence[Bucket],
    num_learners: int | None,
    alternatives: Alternatives | None = None,
    with_step: bool = False,
    with_index: bool = False,
    targets: Sequence[np.ndarray | None] | None = None,
    encode: Encode | None = None,
    num_alternatives: int | None = None,
    read_rows: RowReader | None = None,
    buffers: BufferPool | None = None,
) -> Batch:
    """Loads, augments and pads the rows of a batch, or of a part of one.

    Args:
        step: number of the batch.
        planned: its bucket and its rows.
        utterances: a split of a corpus.
        usable: maps the plan's indices to indices into `utterances`.
        vocabulary: maps characters to labels; with None, the batch has no labels.
        sample_rate: Hz of the utterances.
        buckets: of the plan.
        num_learners: adds a leading axis of learners, or None.
        alternatives: n-best lists of texts, by the name of the utterance.
        with_step: whether to include `step` in each row.
        with_index: whether to include the index of each row's first utterance.
        targets: the HMM state of each frame, for each of `utterances`.
        encode: a frozen encoder, whose frames then replace the waveforms.
        num_alternatives: `count_alternatives`, which spares each batch a pass over them all.
        read_rows: loads the recordings; by default one after another.
        buffers: gives the memory of the waveforms; by default it is new.

    Returns:
        A batch as described in `loader`.

    Raises:
        ValueError: if an utterance has another sample rate.
    """
    bucket, num_rows = buckets[planned.bucket], len(planned.items)
    max_samples = round(bucket.seconds * sample_rate)
    separator = " " if vocabulary is not None and " " in vocabulary.characters else ""
    width = max_samples if encode is None else 0  # a frozen encoder's frames replace the samples
    waveforms, paddings = (buffers or BufferPool()).empty((2, num_rows, width))
    positions = [usable[index] for item in planned.items for index in item.indices]
    loaded = iter((read_rows or map)(utterances.read, positions))

    to_encode, lengths, texts, nbest_lists, moments = [], [], [], [], []
    for row, item in enumerate(planned.items):
        row_utterances = [next(loaded) for _ in item.indices]
        # Resampling may round the length up by a sample.
        audio = _join(item, row_utterances, sample_rate)[:max_samples]
        length = len(audio)
        lengths.append(length)
        if encode is None:
            waveforms[row, :length], waveforms[row, length:] = audio, 0
            paddings[row, :length], paddings[row, length:] = 0, 1
        else:
            to_encode.append(audio)
        if alternatives is not None:
            nbest_lists.append(_join_alternatives(row_utterances, alternatives, separator))
        texts.append(separator.join(utterance.text for utterance in row_utterances))
        # The feature mean and variance of the first utterance's channel, if the corpus has them.
        moments += utterances.moments_of(row_utterances[:1]) or []

    batch: Batch = {"moments": np.stack(moments)} if moments else {}
    if encode is None:
        batch["waveform"], batch["waveform_paddings"] = waveforms, paddings
    else:
        frames = [encode(audio) for audio in to_encode]
        shape = num_rows, num_frames(bucket.seconds)
        batch["frames"], batch["frame_paddings"] = pad_rows(frames, shape, frames[0].dtype)
    if vocabulary is not None:
        labels = [vocabulary.encode(text) for text in texts]
        shape = num_rows, bucket.labels
        batch["labels"], batch["label_paddings"] = pad_rows(labels, shape, np.int32)
    if vocabulary is not None and alternatives is not None:
        nbest_size = num_alternatives or count_alternatives(alternatives)
        batch["alternatives"], batch["alternative_paddings"] = encode_alternatives(
            nbest_lists, vocabulary, number=nbest_size, length=bucket.labels
        )
    if with_step:
        batch["step"] = np.full(num_rows, step, np.int32)
    if with_index:
        batch["index"] = np.array([usable[item.indices[0]] for item in planned.items], np.int32)
    if targets is not None:
        stretched = []  # the targets must follow the speed perturbation of the audio
        for item, length in zip(planned.items, lengths, strict=True):
            original = targets[usable[item.indices[0]]]
            num_targets = frame_targets.num_frames(length, sample_rate)
            stretched.append(frame_targets.stretch(original, item.speed, num_targets))
        shape = num_rows, frame_targets.num_frames(max_samples, sample_rate)
        batch["targets"], batch["target_paddings"] = pad_rows(stretched, shape, np.int32)
    if num_learners is None:
        return batch
    return {
        name: value.reshape(num_learners, -1, *value.shape[1:]) for name, value in batch.items()
    }


def _join_alternatives(
    utterances: Sequence[Utterance], alternatives: Alternatives, separator: str
) -> list[str]:
    """Returns the n-best list of a row: its text k joins hypothesis k of each of its utterances.

    An utterance with fewer hypotheses contributes its true transcript.
    """
    texts_and_hypotheses = [
        (utterance.text, alternatives.get(utterance.name, ())) for utterance in utterances
    ]
    return join(texts_and_hypotheses, separator)


def count_alternatives(alternatives: Alternatives) -> int:
    """Returns the size of the n-best axis: the length of the longest list, and at least 1."""
    return max([1, *map(len, alternatives.values())])


def _join(item: Item, utterances: Sequence[Utterance], sample_rate: int) -> np.ndarray:
    """Joins the utterances of one batch row into a waveform ``[samples]``.

    Each utterance is played at the item's speed and tempo, and all but the last are followed by the
    item's gap, in seconds of silence.
    """
    segments = []
    for utterance, gap in zip(utterances, (*item.gaps, 0.0), strict=True):
        if utterance.sample_rate != sample_rate:
            raise ValueError(
                f"`sample_rate` must be that of the utterances, {utterance.sample_rate}, "
                f"got {sample_rate}."
            )
        waveform = change_speed(utterance.waveform, sample_rate, item.speed)
        segments.append(tempo_perturb(waveform, sample_rate, tempo=item.tempo))
        if gap:
            segments.append(np.zeros(int(gap * sample_rate), np.float32))
    return segments[0] if len(segments) == 1 else np.concatenate(segments)
