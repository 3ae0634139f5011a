"""The engine of a transducer that searches on the host, with networks in NumPy, ONNX or JAX."""

import dataclasses
from collections.abc import Sequence

from ..transcriber.transcriber import Search, Transcriber
from ..transcript import join_words
from .engine import Engine, Piece, Result
from .terminal import Follower


def make_engine(transcriber: Transcriber, search: Search) -> Engine:
    """Wraps a transducer and its decoding options for the pipeline.

    The engine decodes one waveform at a time, into an n-best list and the timed words of its best
    text. It can stream if the transducer can.
    """
    frame_seconds = transcriber.manifest["frame_seconds"]

    def transcribe_one(piece: Piece, nbest: int) -> Result:
        encoded = transcriber.encode(piece.waveform, piece.moments)
        hypotheses = transcriber.search(encoded, dataclasses.replace(search, nbest=nbest))
        transcripts = [transcriber.transcript(hypothesis) for hypothesis in hypotheses]
        # The labels' probabilities without language models give the words their confidences.
        log_probs = transcriber.score_labels(encoded, hypotheses[0])
        return Result(transcripts, join_words(transcripts[0].labels, frame_seconds, log_probs))

    def transcribe(pieces: Sequence[Piece], nbest: int) -> list[Result]:
        return [transcribe_one(piece, nbest) for piece in pieces]

    def start_stream(part_seconds: float) -> Follower:
        return transcriber.stream(search, part_seconds=part_seconds)

    return Engine(
        transcriber.sample_rate,
        transcriber.longest_seconds,
        transcribe,
        max_nbest=search.beam,
        start_stream=start_stream if transcriber.is_streaming else None,
        frame_seconds=frame_seconds,
        measure_side=transcriber.measure_side if transcriber.normalizes_by_side else None,
    )
