"""The engine of a transducer that searches on the host, with networks in NumPy, ONNX or JAX."""

import dataclasses
from collections.abc import Sequence

from ..runtime.transcriber.numpy_front_end import FrontEnd
from ..runtime.transcriber.numpy_greedy import Hypothesis
from ..runtime.transcriber.transcriber import Search, Transcriber
from ..transcript import join_words
from .engine import MAX_ROW_SECONDS, Engine, Piece, Result
from .terminal import Follower

# Pieces that are searched together. Twice as many are hardly faster, and delay the first result.
BATCH_SIZE = 32
# A frozen encoder is Whisper's, which fails beyond its window: on rows of 50 s the WER doubles.
_MAX_ROW_SECONDS_OF_WHISPER = 30.0


def make_engine(transcriber: Transcriber, search: Search) -> Engine:
    """Wraps a transducer and its decoding options for the pipeline.

    The engine decodes each waveform of a batch into an n-best list and the timed words of its best
    text. It can stream if the transducer can.
    """

    def transcribe(pieces: Sequence[Piece], nbest: int) -> list[Result]:
        # `moments` are the feature mean and variance of a piece's channel, or None.
        waveforms, moments = [x.waveform for x in pieces], [x.moments for x in pieces]
        decoder = transcriber.start(dataclasses.replace(search, nbest=nbest), len(pieces))
        decoder.feed(*transcriber.encode_all(waveforms, moments), is_last=True)
        results = []
        for index in range(len(pieces)):
            log_probs = [emission.log_prob for emission in decoder.emissions(index)]
            results.append(make_result(transcriber, decoder.best(nbest, index), log_probs))
        return results

    def start_stream(part_seconds: float) -> Follower:
        return transcriber.stream(search, part_seconds=part_seconds)

    return Engine(
        transcriber.sample_rate,
        transcriber.longest_seconds,
        transcribe,
        batch_size=BATCH_SIZE,
        # A server batches only one piece of each request at a time, since a batch takes longer with
        # each piece, and other requests wait for it.
        turn_size=1,
        max_nbest=search.beam,
        start_stream=start_stream if transcriber.is_streaming else None,
        frame_seconds=transcriber.manifest["frame_seconds"],
        measure_side=transcriber.measure_side if transcriber.normalizes_by_side else None,
        max_row_seconds=find_max_row_seconds(transcriber),
    )


def find_max_row_seconds(transcriber: Transcriber) -> float:
    """Returns the length of the longest row of a test set that a transducer decodes whole."""
    has_log_mel = isinstance(transcriber.front_end, FrontEnd)
    return MAX_ROW_SECONDS if has_log_mel else _MAX_ROW_SECONDS_OF_WHISPER


def make_result(
    transcriber: Transcriber, hypotheses: Sequence[Hypothesis], log_probs: Sequence[float]
) -> Result:
    """Spells an n-best list, and times the words of its first entry.

    `log_probs` are those of that entry's labels, without language models. They give the words
    their confidences.
    """
    transcripts = list(map(transcriber.transcript, hypotheses))
    shares = transcriber.vocabulary.spread(hypotheses[0].labels, log_probs)  # by character
    words = join_words(transcripts[0].labels, transcriber.manifest["frame_seconds"], shares)
    return Result(transcripts, words)
