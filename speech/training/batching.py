"""Batches of a corpus for a training script, with buckets that are fitted to the recordings.

`bucket_fitting` chooses the shapes, and `loader` plans and reads the batches.

A trunk's output frames replace the waveforms.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Literal

import jax
import numpy as np

from ...core.guards import extras
from ..corpora.corpus import Corpus, Utterances
from ..graphs.hmm.frame_alignment import FrameAlignment
from ..runtime import trunk
from . import bucket_fitting
from .batch_plan import Lengths

with extras.needed("speech"):
    import grain

    # These would name another extra that has grain.
    from ...core.training.host_shares import Share
    from ...core.training.loader import Loader
    from ...core.training.readers import count_readers
    from ...core.training.row_reader import RowReader
    from . import loader
    from .batch_reading import Batch, Encode

_SPLITS = "train", "dev", "test"
_DEFAULT_PADDING = 0.3  # s per second of speech, which takes four to eight shapes
# A script may reshape a batch into 2, 4 or 8 microbatches or replicas, which no loader can see.
_OWN_PARTS = 8


def batches(
    corpus: Corpus,
    split: Literal["train", "dev", "test"] = "train",
    *,
    batch_size: int,
    num_devices: int | None = None,
    sharding: jax.NamedSharding | None = None,
    batch_seconds: float | None = None,
    row_multiple: int | None = None,
    max_padding: float | None = None,
    num_buckets: int | None = None,
    max_seconds: float = math.inf,
    seed: int = 0,
    shuffle: bool = True,
    num_epochs: int | None = None,
    speed: tuple[float, float] = (1.0, 1.0),
    alternatives: Mapping[str, Sequence[str]] | None = None,
    frozen_encoder: str | None = None,
    alignment: FrameAlignment | None = None,
    num_readers: int | None = None,
) -> grain.DatasetIterator[Batch]:
    """Returns padded batches of recordings of similar length, loaded in the background.

    The batches have few shapes, which are fitted to the recordings and their texts. Each shape
    costs a compilation, and comes within the first steps. An epoch has every recording, and repeats
    a few to fill one batch; no row is empty, so a loss needs no weights.

    A batch of unusually long recordings has fewer of them, to save memory, and repeats them until
    the devices and 2, 4 or 8 microbatches divide it, if they divide `batch_size`.

    Which recordings a batch has does not depend on the number of readers, devices or hosts. To
    resume a run, store the iterator's `get_state()` in the checkpoint, and pass it to `set_state`,
    which rejects the state of other arguments or recordings.

    Args:
        corpus: the result of `open_data`.
        split: the split to read.
        batch_size: recordings in a batch, over all devices; fewer in a bucket of long ones.
        num_devices: size of a leading device axis, for `pmap` or `shard_map`; by default there is
            no such axis. It counts the devices of all hosts, and must divide `batch_size`.
        sharding: of the first axis. Batches are then global JAX arrays, of which each process
            reads only its devices' rows. `fit` sets it for a step of `parallelize`.
        batch_seconds: most padded audio in a batch; its rows are halved until they fit. By
            default, only buckets of over three times the median duration have fewer rows. With
            `math.inf`, every batch has `batch_size` rows.
        row_multiple: a smaller batch repeats its rows up to a multiple of this divisor of
            `batch_size`, and of `num_devices` or the shards. By default it suits the devices that
            exist and, without `batch_seconds`, eight microbatches. 1 needs the least memory.
        max_padding: seconds of padding per second of speech; the fewest shapes that reach it are
            used. The default is 0.3, unless `num_buckets` is given. For a long run pass 0.15,
            which takes about twice the shapes. A split of a few batches may not reach it.
        num_buckets: most batch shapes, for a short run whose compilations outweigh its padding.
        max_seconds: longer recordings are left out, with a warning that counts them.
        seed: seed of the order and of the speeds.
        shuffle: whether to shuffle each epoch.
        num_epochs: passes over the split; by default the iterator never ends. Since recordings
            are repeated as filler, collect results by ``index``.
        speed: range of the speed perturbation, such as (0.9, 1.1); speeds are hundredths.
        alternatives: n-best lists for `nbest_smooth`, as texts by the name of the utterance.
        frozen_encoder: the ``config.trunk`` of a transducer that reads a frozen encoder's frames.
        alignment: the result of `align_frames`, for the frame targets of an `AcousticModel`.
        num_readers: most background readers; by default one for each core. 0 reads in the calling
            thread.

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
    if batch_size < 1 or (num_buckets is not None and num_buckets < 1):
        raise ValueError(
            f"`batch_size` and `num_buckets` must be positive, got {batch_size} and {num_buckets}."
        )
    if num_devices is not None and (num_devices < 1 or batch_size % num_devices):
        raise ValueError(
            f"`num_devices` must divide `batch_size`, got {num_devices} and {batch_size}."
        )
    if row_multiple is not None and (row_multiple < 1 or batch_size % row_multiple):
        raise ValueError(
            f"`row_multiple` must divide `batch_size`, got {row_multiple} and {batch_size}."
        )
    Share.of(sharding).select_rows(batch_size)  # raises unless the shards divide it
    if batch_seconds is not None and not batch_seconds > 0:
        raise ValueError(f"`batch_seconds` must be positive, got {batch_seconds}.")
    if max_padding is None:
        max_padding = _DEFAULT_PADDING if num_buckets is None else 0.0
    if not max_padding >= 0:
        raise ValueError(f"`max_padding` must be at least 0, such as 0.15, got {max_padding}.")
    loader.check_factors("speed", speed)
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
    text_lengths = corpus.vocabulary.count_labels(utterances.texts)
    # An empty recording shapes no bucket; the loader reports it by name.
    is_kept_and_nonempty = is_kept & (utterances.seconds > 0)
    shapes = bucket_fitting.fit_buckets(
        Lengths(utterances.seconds[is_kept_and_nonempty], text_lengths[is_kept_and_nonempty]),
        batch_size=batch_size,
        batch_seconds=batch_seconds,
        max_padding=max_padding,
        num_buckets=num_buckets or bucket_fitting.MOST_BUCKETS,
        speed=speed,
    )
    # Bucket lengths are rounded up, which must not let in a recording over `max_seconds`.
    shapes = tuple(shape._replace(seconds=min(shape.seconds, max_seconds)) for shape in shapes)
    encode = _find_encoder(frozen_encoder, corpus, is_perturbed=tuple(speed) != (1, 1))
    plan, load = loader.prepare(
        utterances,
        corpus.vocabulary,
        sample_rate=corpus.sample_rate,
        buckets=loader.FittedBuckets(shapes),
        # The loader skips the recordings over `max_seconds`, which fit no bucket, with a warning.
        on_error="raise" if is_kept.all() else "skip",
        seed=seed,
        shuffle=shuffle,
        num_epochs=num_epochs,
        speed=speed,
        alternatives=alternatives,
        with_index=True,
        targets=None if alignment is None else alignment.targets,
        encode=encode,
    )
    # What the batches depend on; `set_state` rejects a state that was saved with other values.
    arguments = {
        "corpus": np.concatenate([utterances.seconds, text_lengths]),
        "split": split,
        "batch_size": batch_size,
        "batch_seconds": batch_seconds and float(batch_seconds),
        "max_padding": float(max_padding),
        "num_buckets": num_buckets,
        "max_seconds": float(max_seconds),
        "seed": seed,
        "shuffle": bool(shuffle),
        "speed": [*map(float, speed)],
    }
    num_readers = count_readers(num_readers)
    read_rows = RowReader(concurrent=num_readers > 0)
    # Only a smaller batch needs the devices counted, which starts JAX's backend.
    if row_multiple is None and any(shape.rows < batch_size for shape in shapes):
        is_divided = num_devices is not None or sharding is not None  # by the loader itself
        devices = 1 if is_divided else jax.device_count()
        parts = _OWN_PARTS if batch_seconds is None else 1  # A stated bound comes first.
        row_multiple = math.gcd(batch_size, math.lcm(devices, parts))
    return Loader(
        loader.ShareReader(plan, load, num_devices, read_rows, row_multiple or 1),
        num_readers,
        num_devices=num_devices,
        sharding=sharding,
        arguments=arguments,
        length=len(plan),
        # Reader processes may get a copy of `load`, but not with a frozen encoder, which has
        # threads and a store of frames of its own.
        copies=encode is None,
    )


def _find_encoder(name: str | None, corpus: Corpus, *, is_perturbed: bool) -> Encode | None:
    """Returns a frozen encoder's encode function; unperturbed audio gets the cached version."""
    if name is None:
        return None
    encoder = trunk.find(name)
    if encoder.sample_rate != corpus.sample_rate:
        raise ValueError(
            f"`frozen_encoder` {name} needs {encoder.sample_rate} Hz, got {corpus.sample_rate}; "
            "pass that `sample_rate` to `open_data`."
        )
    return encoder.encode if is_perturbed else encoder.recall
