"""Batches of speech for training and evaluation, on grain.

Training batches have few shapes, one per bucket, because each costs a compilation. Batch ``i`` is
a pure function of the seed (see ``batch_plan``), so the iterator's state is a number: a run that
resumes from it sees the batches it would have seen. Background readers load, speed-perturb (Ko et
al., Audio Augmentation for Speech Recognition, 2015) and join the recordings.

A batch is a dict with, in optax's ``ctc_loss`` convention (padding on the right, 1 = padded),

    waveform           [batch, samples] float32
    waveform_paddings  [batch, samples] float32
    labels             [batch, labels] int32
    label_paddings     [batch, labels] float32

with a frozen encoder, in place of the first two,

    frames             [batch, frames, size] float16
    frame_paddings     [batch, frames] float32

if asked for

    alternatives           [batch, number, labels] int32, see ``alternatives``
    alternative_paddings   [batch, number, labels] float32
    step                   [batch] int32, the number of the batch, the same in all rows
    index                  [batch] int32, the position of each row's first utterance in the split
    targets                [batch, frames] int32, tied states; with target_paddings
    moments                [batch, 2, filters] float32, if the utterances have those of their sides

and, with ``num_learners``, a leading axis that gives every learner its own shard of the rows.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Literal

import numpy as np

from ...core.guards import extras, user_warnings
from ...core.training.host_shares import Share
from ...core.training.loader import Loader
from ...core.training.row_reader import RowReader
from ..corpora.alternatives import Alternatives, check
from ..corpora.corpus import Utterances
from ..text import Vocabulary
from . import batch_plan
from .batch_plan import Bucket, Lengths
from .batch_reading import Batch, Encode, count_alternatives, read_batch
from .buffer_pool import BufferPool

with extras.needed("speech"):
    import grain

DEFAULT_BUCKETS = ((1.5, 64), (3.0, 32), (5.5, 16), (12.0, 8))
# Fast speakers reach 15 characters a second; a denser text moves up a bucket.
LABELS_PER_SECOND = 18.0


@dataclasses.dataclass(frozen=True)
class FittedBuckets:
    """Shapes that were chosen for the utterances, so that every epoch has a use for each."""

    shapes: tuple[Bucket, ...]


def batches(
    utterances: Utterances,
    vocabulary: Vocabulary | None,
    *,
    sample_rate: int,
    buckets: Sequence[tuple[float, int]] = DEFAULT_BUCKETS,
    num_learners: int | None = None,
    seed: int = 0,
    shuffle: bool = True,
    num_epochs: int | None = None,
    speed: tuple[float, float] = (1.0, 1.0),
    tempo: tuple[float, float] = (1.0, 1.0),
    join_probability: float = 0.0,
    replicas: bool = False,
    shortest_first: bool = False,
    labels_per_second: float = LABELS_PER_SECOND,
    on_error: Literal["raise", "skip"] = "raise",
    alternatives: Alternatives | None = None,
    with_step: bool = False,
    with_index: bool = False,
    targets: Sequence[np.ndarray | None] | None = None,
    encode: Encode | None = None,
    num_threads: int = 2,
) -> grain.DatasetIterator[Batch]:
    """Training batches, with ``get_state()`` and ``set_state(state)`` to resume.

    Args:
        utterances: a split of a corpus.
        vocabulary: maps text to labels. With None, batches have no labels, and hold only the
            utterances that have `targets` and fit the last bucket.
        sample_rate: Hz of the utterances.
        buckets: longest row in seconds and number of rows (over all learners), ascending.
        num_learners: adds the leading axis; must divide every number of rows.
        seed: of the order and of all augmentation.
        shuffle: anew each epoch.
        num_epochs: ``None`` never ends. Each epoch has every utterance, and repeats a few to fill
            one batch.
        speed: range of the speed, drawn in hundredths; (1, 1) leaves recordings as they are.
        tempo: range of the uniformly drawn tempo, which leaves the pitch as it is.
        join_probability: that an utterance is joined with one or two others, 0.1 to 0.3 s apart.
        replicas: in place of drawing speed and tempo, an epoch has every utterance as it is, and
            at each end of the two ranges.
        shortest_first: each epoch goes from short rows to long ones.
        labels_per_second: bounds the number of labels of a bucket.
        on_error: whether utterances that no bucket holds, or that have unknown characters, are
            an error, or are left out with a warning that counts them.
        alternatives: other transcripts of utterances by their names; those that are longer than
            the bucket's labels are left out.
        with_step: whether to include ``step``.
        with_index: whether to include ``index``.
        targets: the tied states of each utterance's frames, or None for one without. They follow
            the speed, but neither the tempo nor joining.
        encode: a frozen encoder, whose frames then replace the waveforms.
        num_threads: background loaders; 0 loads in the calling thread. More than four become
            processes, once four threads have proved too slow.

    Example:
        >>> from gossamer.speech.corpora.corpus import telephone_prompts
        >>> from gossamer.speech.training.loader import batches
        >>> corpus = telephone_prompts()
        >>> stream = batches(corpus.train, corpus.vocabulary, sample_rate=8000)
        >>> batch = next(stream)
    """
    plan, load = prepare(
        utterances,
        vocabulary,
        sample_rate=sample_rate,
        buckets=buckets,
        num_learners=num_learners,
        seed=seed,
        shuffle=shuffle,
        num_epochs=num_epochs,
        speed=speed,
        tempo=tempo,
        join_probability=join_probability,
        replicas=replicas,
        shortest_first=shortest_first,
        labels_per_second=labels_per_second,
        on_error=on_error,
        alternatives=alternatives,
        with_step=with_step,
        with_index=with_index,
        targets=targets,
        encode=encode,
    )
    return Loader(
        ShareReader(plan, load, num_learners, RowReader(concurrent=num_threads > 0)),
        num_threads,
        num_devices=num_learners,
        length=len(plan),
        # Reader processes may get a copy of `load`, but not with a frozen encoder, which has
        # threads and a store of frames of its own.
        copies=encode is None,
    )


@dataclasses.dataclass(frozen=True)
class ShareReader:
    """Reads this process's rows of each batch that `prepare` planned, for a `Loader`."""

    plan: batch_plan.BatchPlan
    load: Callable[..., Batch]
    num_devices: int | None
    read_rows: RowReader
    row_multiple: int = 1  # of the rows of every batch, over all processes

    def __call__(self, number: int, share: Share) -> Batch:
        """Loads this process's rows of the batch `number`, without a device axis.

        The plan depends neither on the devices nor on `row_multiple`, so they may not divide a
        small batch of long recordings. Its rows then repeat: 2 rows on 4 devices become 0, 1, 0, 1.
        """
        planned = self.plan[number]
        num_items = len(planned.items)
        multiple = math.lcm(self.row_multiple, self.num_devices or share.num_shards)
        padded_size = math.ceil(num_items / multiple) * multiple
        local_rows = share.select_rows(padded_size) % num_items
        items = tuple(planned.items[row] for row in local_rows.tolist())
        local_batch = planned._replace(items=items)
        return self.load(number, local_batch, num_learners=None, read_rows=self.read_rows)


def shards(
    utterances: Utterances, vocabulary: Vocabulary | None, *, num_learners: int, **options
) -> Callable[[int, int], Batch]:
    """Training batches by random access, one learner's rows at a time.

    Args:
        utterances: a split of a corpus.
        vocabulary: see `batches`.
        num_learners: must divide every number of rows.
        **options: of `batches`, except `num_threads`.

    Returns:
        ``shard(learner, step) -> batch``, row `learner` of batch number `step` of
        ``batches(..., num_learners=num_learners)``. It loads only that, when it is called.

    Example:
        >>> from gossamer.speech.corpora.corpus import telephone_prompts
        >>> from gossamer.speech.training.loader import shards
        >>> corpus = telephone_prompts()
        >>> shard = shards(corpus.train, corpus.vocabulary, num_learners=4, sample_rate=8000)
        >>> batch = shard(3, 0)
    """
    plan, load = prepare(utterances, vocabulary, num_learners=num_learners, **options)
    read_rows = RowReader()

    def shard(learner: int, step: int) -> Batch:
        planned = plan[step]
        rows = len(planned.items) // num_learners
        items = planned.items[learner * rows : (learner + 1) * rows]
        return load(step, planned._replace(items=items), num_learners=None, read_rows=read_rows)

    return shard


def prepare(
    utterances: Utterances,
    vocabulary: Vocabulary | None,
    *,
    sample_rate: int,
    buckets: Sequence[tuple[float, int]] | FittedBuckets = DEFAULT_BUCKETS,
    num_learners: int | None = None,
    seed: int = 0,
    shuffle: bool = True,
    num_epochs: int | None = None,
    speed: tuple[float, float] = (1.0, 1.0),
    tempo: tuple[float, float] = (1.0, 1.0),
    join_probability: float = 0.0,
    replicas: bool = False,
    shortest_first: bool = False,
    labels_per_second: float = LABELS_PER_SECOND,
    on_error: Literal["raise", "skip"] = "raise",
    alternatives: Alternatives | None = None,
    with_step: bool = False,
    with_index: bool = False,
    targets: Sequence[np.ndarray | None] | None = None,
    encode: Encode | None = None,
) -> tuple[batch_plan.BatchPlan, Callable[..., Batch]]:
    """Checks the options of `batches`, and plans all batches without loading any audio.

    Returns the plan, a sequence that tells the rows of each batch, and the function
    ``load(step, planned, num_learners=...)``, which reads one planned batch into arrays.
    `buckets` may also be `FittedBuckets`.
    """
    if isinstance(buckets, FittedBuckets):
        shapes = buckets.shapes
    else:
        shapes = batch_plan.make_buckets(buckets, labels_per_second=labels_per_second)
    if num_learners is not None and any(
        num_learners < 1 or shape.rows % num_learners for shape in shapes
    ):
        raise ValueError(
            f"`learners.number` must divide the rows of every bucket, got {num_learners} learners "
            f"and {[shape.rows for shape in shapes]} rows; change it or `data.buckets`."
        )
    if on_error not in ("raise", "skip"):
        raise ValueError(f"`on_error` must be 'raise' or 'skip', got {on_error!r}.")
    check_factors("speed", speed)
    check_factors("tempo", tempo)
    if not 0 <= join_probability <= 1:
        raise ValueError(f"`join_probability` must be in [0, 1], got {join_probability}.")
    if num_epochs is not None and num_epochs < 1:
        raise ValueError(f"`num_epochs` must be positive or None, got {num_epochs}.")
    if alternatives is not None and vocabulary is not None:
        check(alternatives, vocabulary)
    # The plan numbers only the usable utterances; `load` maps its indices back by this list.
    if vocabulary is None:
        usable = _indices_with_targets(utterances, targets or (), shapes[-1])
        num_labels = [0] * len(usable)
    else:
        counts = vocabulary.count_labels(utterances.texts)
        usable = _usable_indices(utterances, vocabulary, counts, shapes[-1], on_error)
        num_labels = counts[usable]
    seconds = [utterances.seconds[i] for i in usable]
    lengths = Lengths(np.array(seconds, np.float64), np.array(num_labels, np.int64))
    plan = batch_plan.BatchPlan(
        lengths,
        shapes,
        seed=seed,
        num_epochs=num_epochs,
        shuffle=shuffle,
        speed=speed,
        tempo=tempo,
        join_probability=join_probability,
        replicas=replicas,
        shortest_first=shortest_first,
        # Each fitted shape comes in every epoch, so none is first compiled late in a run.
        every_shape=isinstance(buckets, FittedBuckets),
    )
    load = functools.partial(
        read_batch,
        utterances=utterances,
        usable=usable,
        vocabulary=vocabulary,
        sample_rate=sample_rate,
        buckets=shapes,
        alternatives=alternatives,
        with_step=with_step,
        with_index=with_index,
        targets=targets,
        encode=encode,
        num_alternatives=count_alternatives(alternatives or {}),
        buffers=BufferPool(),
    )
    return plan, load


def check_factors(name: str, factors: tuple[float, float]) -> None:
    """Raises `ValueError` for a range of speeds or tempos that is empty or not positive."""
    if not 0 < factors[0] <= factors[1]:
        raise ValueError(f"`{name}` must be a range of positive factors, got {factors}.")


def evaluation_batches(
    utterances: Utterances,
    vocabulary: Vocabulary,
    *,
    sample_rate: int,
    buckets: Sequence[tuple[float, int]] = DEFAULT_BUCKETS,
    labels_per_second: float = LABELS_PER_SECOND,
    encode: Encode | None = None,
) -> Iterator[tuple[np.ndarray, Batch]]:
    """Every utterance once, bucket by bucket in the order of the split.

    Args:
        utterances: a split of a corpus; all must fit the last bucket.
        vocabulary: maps text to labels.
        sample_rate: Hz of the utterances.
        buckets: longest row in seconds and number of rows, ascending.
        labels_per_second: bounds the number of labels of a bucket.
        encode: see `batches`.

    Yields:
        ``[batch]`` int32 indices into ``utterances`` and their batch. Rows that only fill up a
        batch repeat others and have the index -1.
    """
    plan, load = prepare(
        utterances,
        vocabulary,
        sample_rate=sample_rate,
        buckets=buckets,
        shuffle=False,
        num_epochs=1,
        labels_per_second=labels_per_second,
        encode=encode,
    )
    seen: set[int] = set()
    for planned in plan:
        indices = np.full(len(planned.items), -1, np.int32)
        for row, item in enumerate(planned.items):
            if item.indices[0] not in seen:  # no row is joined, so each has one utterance
                indices[row] = item.indices[0]
                seen.add(item.indices[0])
        yield indices, load(0, planned, num_learners=None)  # the step, 0, is not used


def _indices_with_targets(
    utterances: Utterances, targets: Sequence[np.ndarray | None], largest: Bucket
) -> list[int]:
    """The indices of the utterances that have frame targets, and fit the largest bucket."""
    with_targets = [index for index, frames in enumerate(targets) if frames is not None]
    usable = [index for index in with_targets if utterances.seconds[index] <= largest.seconds]
    if not usable:
        raise ValueError(
            "`utterances` must hold one with targets that is not longer than the last bucket, "
            f"{largest.seconds} s."
        )
    return usable


def _usable_indices(
    utterances: Utterances,
    vocabulary: Vocabulary,
    num_labels: np.ndarray,
    largest: Bucket,
    on_error: str,
) -> list[int]:
    """The indices of the utterances that fit the vocabulary and the largest bucket.

    Any other utterance raises `ValueError` if `on_error` is "raise"; else one warning counts them
    all. It is an error, too, if none is left.
    """
    usable, messages = [], []
    for index, (seconds, text) in enumerate(zip(utterances.seconds, utterances.texts, strict=True)):
        if unknown := vocabulary.unknown(text):
            problem = f"has letters that the recognizer lacks: {unknown!r}"
        elif seconds > largest.seconds:
            problem = f"lasts {seconds:.2f} s, over {largest.seconds:g} s of the last bucket"
        elif num_labels[index] > largest.labels:
            problem = (
                f"has {num_labels[index]} labels in {seconds:.2f} s, over {largest.labels} of the "
                "last bucket"
            )
        elif not text or seconds <= 0:
            problem = "has no text or no samples"
        else:
            usable.append(index)
            continue
        messages.append(f"{utterances[index].name} {problem}")
    if messages and on_error == "raise":
        raise ValueError(
            f"{messages[0]} ({len(messages)} of {len(utterances)} recordings cannot be used); "
            "correct the list, or leave them out with `--data.on-error skip`."
        )
    if messages:
        user_warnings.warn(
            f"Left out {len(messages)} of {len(utterances)} utterances, first: {messages[0]}."
        )
    if not usable:
        raise ValueError("the list must hold at least one usable recording to train on, got none.")
    return usable
