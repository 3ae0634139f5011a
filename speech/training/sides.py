"""The moments of features over each side of a conversation, for `data.normalization` "side".

A side is one channel of one file: all utterances that a list cuts from it share a speaker and a
line. Their moments need no transcripts, so the sides of a test get theirs in the same way.
"""

import contextlib
import dataclasses

import jax
import numpy as np

from ...core.files import whole_file
from ...core.runs.progress import Amount
from ...core.training import runner
from ..audio import waveform_batches
from ..corpora import records
from ..corpora.corpus import Corpus
from ..features import mel

_FILE = "side-moments.npy"  # in the folder of the prepared recordings
_log_mel = jax.jit(mel.log_mel, static_argnums=1, static_argnames="num_filters")


def with_moments(corpus: Corpus, num_filters: int) -> Corpus:
    """Gives the splits of a prepared corpus their `moments`; the first call reads all of it."""
    assert corpus.prepared is not None
    path = corpus.prepared / _FILE
    try:
        moments = np.load(path)
    except (OSError, ValueError, EOFError):
        moments = None
    if moments is None or moments.shape[-1] != num_filters:
        moments = _measure(corpus, num_filters)
        # The folder may be one that others prepared.
        with contextlib.suppress(OSError):
            records.make_folder(corpus.prepared)
            with whole_file.draft(path) as draft, draft.open("wb") as out:
                np.save(out, moments)
    of_sides = list(moments)  # which their utterances share
    by_name = {name: of_sides[side] for name, side in corpus.sides.items()}
    splits = corpus.train, corpus.dev, corpus.test
    train, dev, test = (dataclasses.replace(split, moments=by_name) for split in splits)
    return dataclasses.replace(corpus, train=train, dev=dev, test=test)


def _measure(corpus: Corpus, num_filters: int) -> np.ndarray:
    """Returns [sides, 2, filters]: the means and variances of log-mel energies."""
    utterances, rate = corpus.as_test().test, corpus.sample_rate
    sums: dict[int, np.ndarray] = {}  # [3, filters]: of the powers 0, 1 and 2
    with Amount(len(utterances), "recordings measured", console=runner.console()) as amount:
        for utterance in utterances:
            waveform, paddings = waveform_batches.stack([utterance.waveform], rate)
            energies = _log_mel(waveform, rate, waveform_paddings=paddings, num_filters=num_filters)
            features, padded = jax.device_get(energies)
            frames, side = features[padded == 0].astype(np.float64), corpus.sides[utterance.name]
            sums[side] = sums.get(side, 0) + np.stack([(frames**n).sum(axis=0) for n in range(3)])
            amount.advance(1)
    # A side whose recordings were all left out is never looked up.
    unused = np.ones_like(next(iter(sums.values())))
    table = [sums.get(side, unused) for side in range(max(corpus.sides.values()) + 1)]
    counts, totals, squares = np.moveaxis(np.stack(table), 1, 0)
    means = totals / counts
    return np.stack([means, np.maximum(squares / counts - means**2, 0)], axis=1).astype(np.float32)
