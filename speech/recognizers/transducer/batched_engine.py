"""Decodes test sets with features, encoder and search in JAX, on its default device.

The search of `runtime.transcriber` calls a network for every label, which leaves an accelerator
idle. Here a batch takes three calls, and gives the same transcripts:

    waveforms -> features -> encoder vectors -> n-best lists

A compilation takes seconds on a GPU, so there are few shapes. A recording is padded to a length
that depends on its own alone, and a batch to a number of rows that depends on that length alone.
The search ends with the longest recording of its batch, however far that is padded. So it has
fewer shapes than the encoder: one for up to 640 encoder frames, which is 12.8 s at 20 ms.
"""

import dataclasses
import functools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ...audio import waveform_batches
from ...config.run import DataConfig
from ...decoding.best_labels import BestLabels
from ...decoding.fusion import FusedModels
from ...features import filter_bank, front_end
from ...features.definition import read_features
from ...pipeline import transducer
from ...pipeline.engine import Engine, Piece, Result
from ...runtime.transcriber.numpy_front_end import FrontEnd
from ...runtime.transcriber.numpy_greedy import Hypothesis
from ...runtime.transcriber.transcriber import Search
from .module_transducer import LoadedModule, pad_length


class _Rows(NamedTuple):
    """The recordings of one call, if they are short."""

    encoder: int
    search: int


# On an accelerator, a step of an LSTM or of a search takes about as long for 64 rows as for one. A
# CPU pays for every row, also for an empty one.
_ACCELERATOR_ROWS = _Rows(encoder=64, search=64)
_CPU_ROWS = _Rows(encoder=8, search=16)
# Batches of longer recordings have fewer rows, which bounds the memory.
_SHORT_FEATURE_FRAMES = 640  # 12.8 s of the default features
_SHORT_ENCODER_FRAMES = 2560
_SEARCH_FRAMES, _SEARCH_GROWTH = 640, 4  # the search's shapes: 640 encoder frames, 2,560, ...


def make_engine(
    model: LoadedModule, search: Search, language_models: FusedModels | None = None
) -> Engine:
    """Returns an engine that decodes whole batches in JAX, without pruning and hotwords.

    Args:
        model: the transducer.
        search: supplies the beam width.
        language_models: those of a beam search, with their weights and the length reward.
    """
    rows = _CPU_ROWS if jax.default_backend() == "cpu" else _ACCELERATOR_ROWS
    has_log_mel = isinstance(model.transcriber.front_end, FrontEnd)
    # Arrays of NumPy would be copied to the device in every call.
    fused = jax.device_put(language_models or FusedModels((), (), ()))

    def transcribe(pieces: Sequence[Piece], nbest: int) -> list[Result]:
        if has_log_mel:
            encoded = _encode(model, pieces, rows.encoder)
        else:  # A frozen encoder computes the features, in NumPy.
            waveforms = [piece.waveform for piece in pieces]
            encoded = model.transcriber.encode_all(waveforms, [None] * len(pieces))
        return _search(model, encoded, fused, rows.search, beam=search.beam, nbest=nbest)

    on_host = transducer.make_engine(model.transcriber, search)
    batch_size = max(on_host.batch_size, rows.search)
    return dataclasses.replace(on_host, transcribe=transcribe, batch_size=batch_size)


@functools.partial(jax.jit, static_argnums=0)
def extract_features(data: DataConfig, batch: dict[str, Any]) -> tuple[jax.Array, jax.Array]:
    """Computes features and paddings; a program of its own, which all models share."""
    return front_end.batch_inputs(data, batch)


def _encode(model: LoadedModule, pieces: Sequence[Piece], max_rows: int) -> list[np.ndarray]:
    """Returns the encoder vectors ``[frames, E]`` of each piece."""
    window, hop = filter_bank.frame_size(model.data.sample_rate)
    samples_per_frame = read_features(model.data).stride * hop
    # The number of feature frames of each piece. One without a whole window has none.
    lengths = [max(0, 1 + (len(x.waveform) - window) // samples_per_frame) for x in pieces]
    widths = {index: pad_length(length) for index, length in enumerate(lengths) if length}

    calls = []  # the device works on one while the host pads the next
    for members, num_rows, width in _divide(widths, max_rows, _SHORT_FEATURE_FRAMES):
        # Repeated recordings fill the batch, since a user's encoder may not expect an empty one.
        chosen = [pieces[index] for index in np.resize(members, num_rows)]
        shape = num_rows, window + width * samples_per_frame - 1  # the most that `width` holds
        samples, paddings = waveform_batches.pad_rows([x.waveform for x in chosen], shape)
        batch = {"waveform": samples, "waveform_paddings": paddings != 0}
        if model.transcriber.normalizes_by_side:
            batch["moments"] = np.array([piece.moments for piece in chosen], np.float32)
        features = extract_features(model.data, batch)
        calls.append((members, model.programs.encode(model.params, *features)))

    no_frames = np.zeros((0, model.transcriber.manifest["joiner_size"]), np.float32)
    encoded = [no_frames] * len(pieces)
    for members, (vectors, paddings) in jax.device_get(calls):
        for row, index in enumerate(members):
            encoded[index] = vectors[row, paddings[row] == 0]
    return encoded


def _search(
    model: LoadedModule,
    encoded: Sequence[np.ndarray],
    language_models: FusedModels,
    max_rows: int,
    *,
    beam: int,
    nbest: int,
) -> list[Result]:
    """Returns the result of each recording's encoder vectors ``[frames, E]``."""
    # A batch takes as long as its longest recording, so similar lengths belong together.
    by_length = sorted(range(len(encoded)), key=lambda index: -len(encoded[index]))
    results = {}
    while by_length:
        width = _SEARCH_FRAMES
        while width < len(encoded[by_length[0]]):
            width *= _SEARCH_GROWTH
        num_rows = _count_rows(width, max_rows, _SHORT_ENCODER_FRAMES)
        members, by_length = by_length[:num_rows], by_length[num_rows:]
        padded = waveform_batches.pad_rows([encoded[x] for x in members], (num_rows, width))
        found = model.programs.search(
            model.params, *padded, language_models, beam=beam, nbest=nbest
        )
        found = jax.device_get(found)
        for row, index in enumerate(members):
            results[index] = _read_result(model, found, row)
    return [results[index] for index in range(len(encoded))]


def _read_result(model: LoadedModule, found: BestLabels, row: int) -> Result:
    """Returns the transcripts and words of one row of a search's output."""
    labels, lengths, frames, scores, log_probs = (np.asarray(x)[row] for x in found)
    hypotheses = [
        Hypothesis(labels[rank, :length].tolist(), frames[rank, :length].tolist(), score)
        for rank, (length, score) in enumerate(zip(lengths, scores.tolist(), strict=True))
        if rank == 0 or np.isfinite(score)  # a short recording may have fewer sequences
    ]
    return transducer.make_result(model.transcriber, hypotheses, log_probs[: lengths[0]].tolist())


def _divide(
    widths: dict[int, int], max_rows: int, short_width: int
) -> Iterator[tuple[list[int], int, int]]:
    """Yields batches of equal `widths`: the keys of their members, their rows and their width."""
    for width in sorted({*widths.values()}):
        alike = [index for index in widths if widths[index] == width]
        num_rows = _count_rows(width, max_rows, short_width)
        for first in range(0, len(alike), num_rows):
            yield alike[first : first + num_rows], num_rows, width


def _count_rows(width: int, max_rows: int, short_width: int) -> int:
    """Returns the rows of a batch, which has at most `max_rows` times `short_width` frames."""
    return max(1, min(max_rows, max_rows * short_width // width))
