"""From the samples of recordings to the results of an engine.

A recording is split into channels, a channel into utterances by voice activity detection (VAD), and
an utterance into pieces: chunks short enough for the engine. A piece's result passes three steps:

    _second_tries   low-confidence audio is decoded again
    _doubts         doubtful words outside speech are dropped, and untranscribed audio is recorded
    _seams          it is merged with the overlapping piece before it

Everything is lazy, so that memory stays bounded: audio is read only when a result is asked for. To
fill the engine's batches, pieces are read ahead, and wait in one queue. The next recording is
opened early only if the one before has been read to its end.

An *engine* is a loaded recognizer with its search. One that *normalizes by sides* scales its
features by their mean and variance (`moments`) over one channel of a conversation; only such an
engine needs the speech of a whole channel first. A `_seams.Cut` is a piece's samples with its
offset in the utterance, and `heard` holds a piece's spans of speech and of loud audio, by VAD. On a
live channel, a *preview* gives provisional results, which the final ones replace.
"""

import dataclasses
import functools
import itertools
import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ...core.guards import user_warnings
from ...core.kernels import blas
from ..audio import channel_choice, pauses, track_choice, voice_activity
from ..transcript import Transcript, Word, join_words
from . import _doubts, _live, _provisional, _seams, _second_tries, _sides, terminal
from ._prefetching import Prefetcher
from .engine import Context, Engine, Piece, Result, join_results
from .formats import Recording

# Time without speech that ends an utterance. In a live stream the listener waits for it.
_PAUSE_SECONDS = 2.0
_LIVE_PAUSE_SECONDS = 0.6
_SILENCE = Result([Transcript("", [], 0.0)], [])


@dataclasses.dataclass(frozen=True)
class Source:
    """A recording that has not been read yet."""

    path: Path  # shown in messages and tables
    name: str  # names its file of results, and its rows in CTM
    open_tracks: Callable[[], Sequence[Iterator[np.ndarray]]]
    """Returns the blocks ``[samples, channels]`` of each track, at the engine's sample rate."""


@dataclasses.dataclass(eq=False)
class _Job:
    """A piece in the queue."""

    piece: Piece
    start: float  # s, in its recording
    heard: voice_activity.Heard | None  # None without a detector
    next_start: float | None  # s, of the next piece, if this one reaches into it
    result: Result | None = None  # None until its batch has been decoded


class Pipeline:
    """Transcribes recordings with one engine; pieces of different recordings share batches.

    Args:
        engine: the recognizer.
        vad: whether a voice activity detector decides what is decoded; see `_doubts`.
        nbest: length of the n-best list of each piece.
        language: code or name of the spoken language; by default the engine decides.
        prompt: a text whose names and style the transcripts are to follow.
        translate: whether to translate into English.
        progress: is told how many seconds of the current channel are done.
        languages: limit the detection of the language, in an engine that can be told one.
        bias: a `decoding.biasing.Bias`, with hotwords besides those that the engine has.

    Raises:
        ValueError: if the engine cannot give that many hypotheses, or cannot obey an option.
    """

    def __init__(
        self,
        engine: Engine,
        *,
        vad: bool = True,
        nbest: int = 1,
        language: str | None = None,
        prompt: str | None = None,
        translate: bool = False,
        progress: Callable[[float], object] | None = None,
        languages: Sequence[str] = (),
        bias: Any = None,
    ):
        """Checks the options against the engine, and has the engine get ready."""
        if nbest < 1:
            raise ValueError(f"`nbest` must be at least 1, got {nbest}.")
        if nbest > engine.max_nbest:
            raise ValueError(
                f"`nbest` must not exceed the beam of {engine.max_nbest}, got {nbest}; load the "
                f"model with `beam={max(8, nbest)}`."
            )
        if language is not None:
            if engine.find_language is None:
                raise ValueError(
                    "this model has only one language, or finds it itself; leave out `language`, "
                    "or load whisper-base."
                )
            language = engine.find_language(language)
        if prompt and not engine.takes_prompt:
            raise ValueError("only Whisper takes a `prompt`; give names and terms to `words`.")
        if translate and not engine.translates:
            raise ValueError("this model does not translate; load whisper-small or its like.")
        if bias is not None and not engine.takes_words:
            raise ValueError("this model takes hotwords only as it is loaded; give them to `load`.")
        # The codes of the languages to which detection is limited.
        codes = tuple(map(engine.find_language, languages)) if engine.find_language else ()
        engine.prepare()
        self._engine, self._vad, self._nbest = engine, vad, nbest
        self._context = Context(
            language, prompt=prompt, translate=translate, languages=codes, bias=bias
        )
        self._progress = progress
        # Pieces of audio from all recordings wait here, to be decoded in batches.
        self._queue: list[_Job] = []
        self._latest: list[Prefetcher[_Job]] = []  # the channels of the recording opened last

    @property
    def sample_rate(self) -> int:
        """The rate in Hz that all samples must have."""
        return self._engine.sample_rate

    def read_all(self, sources: Iterable[Source], channel: int | None) -> Iterator[Recording]:
        """Transcribes recordings, in their order.

        An unreadable recording raises its error when its results are read, so that the caller can
        go on with the next one.

        Args:
            sources: the recordings.
            channel: counted from 1 through all tracks; None takes each channel that is no copy of
                another.
        """

        def open_recording(source: Source) -> Recording:
            self._latest.clear()  # `read` adds the new channels, for `_prefetch_recordings`
            try:
                tracks = source.open_tracks()
                if channel is None:
                    # Both branches map a channel's number to its blocks of samples.
                    channels = track_choice.find_distinct(tracks, self.sample_rate)
                else:
                    channels = channel_choice.split_tracks(tracks, source.path, channel)
                results = [self.read(samples, number) for number, samples in channels.items()]
            except (ValueError, OSError) as error:
                results = [_raise_when_read(error)]
            return Recording(source.path, source.name, results)

        return self._prefetch_recordings(map(open_recording, sources))

    def read_whole(
        self, waveforms: Iterable[np.ndarray], moments: Sequence[np.ndarray | None] | None = None
    ) -> list[Result]:
        """Transcribes the rows ``[samples]`` of a test set, and returns one result for each.

        Only a row beyond the engine's `max_row_seconds` is cut, as a recording is. `moments` are
        those of each waveform's side, if they are known; see `read`.
        """

        def open_waveform(index: int, waveform: np.ndarray) -> Iterator[Result]:
            self._latest.clear()  # `read` adds the new channels, for `_prefetch_recordings`
            of_side = None if moments is None else moments[index]
            if len(waveform) > self._engine.max_row_seconds * self.sample_rate:
                return self.read([waveform], moments=of_side)
            uncut = _seams.Cut(0, waveform, own_samples=len(waveform))
            return self._read_cuts([(0, uncut)], 1, None, of_side, is_whole_row=True)

        channels = self._prefetch_recordings(itertools.starmap(open_waveform, enumerate(waveforms)))
        return [join_results(list(results), self._nbest) for results in channels]

    def _prefetch_recordings[Item](self, recordings: Iterator[Item]) -> Iterator[Item]:
        """Yields `recordings` in order, but opens later ones early to fill the engine's batch.

        Taking an item from `recordings` opens a recording, and queues its first pieces. So several
        short recordings are decoded in one batch.
        """

        def is_wanted() -> bool:
            """Whether the batch has room, and the last recording has queued all its pieces."""
            return self._is_batch_incomplete() and all(
                channel.has_read_all for channel in self._latest
            )

        # The recording that is being read supplies at least one piece of the batch.
        return Prefetcher(recordings, self._engine.batch_size - 1, is_wanted)

    def _is_batch_incomplete(self) -> bool:
        """Tells whether the queue holds less than a batch."""
        return len(self._queue) < self._engine.batch_size

    def read(
        self, blocks: Iterable[np.ndarray], channel: int = 1, moments: np.ndarray | None = None
    ) -> Iterator[Result]:
        """Transcribes one channel, given as blocks ``[samples]``, and yields a result per piece.

        An engine that normalizes by sides gets `moments`, or else those of the channel's speech.
        The first result is empty, so that formats also learn of a channel without speech.
        """
        # Each utterance is the index of its first sample, and its blocks of samples.
        if self._vad:
            # `activity` collects the spans of speech and loud audio, as the utterances are read.
            activity = voice_activity.Activity()
            rate = self._engine.sample_rate
            utterances = voice_activity.utterances(blocks, rate, _PAUSE_SECONDS, activity)
        else:
            activity = None
            utterances = [(0, blocks)]
        cuts = (
            (first_sample, cut)
            for first_sample, samples in utterances
            for cut in self._cut(samples)
        )
        return self._read_cuts(cuts, channel, activity, moments)

    def _read_cuts(
        self,
        cuts: Iterable[tuple[int, _seams.Cut]],
        channel: int,
        activity: voice_activity.Activity | None,
        moments: np.ndarray | None,
        *,
        is_whole_row: bool = False,
    ) -> Iterator[Result]:
        """Does the work of `read` on a channel's pieces, each with its utterance's first sample."""
        # Each channel gets its own context, where the engine records e.g. the detected language.
        context = dataclasses.replace(self._context)
        if self._engine.measure_side is None:
            moments = None  # a corpus may have them, though the model was trained without
        elif moments is None:
            # Moments of the speech only, as in training, where they come from the utterances.
            cuts = list(cuts)
            moments = self._engine.measure_side(cut.waveform for _, cut in cuts)
        jobs = (
            self._submit(cut, first_sample, context, activity, moments, is_whole_row)
            for first_sample, cut in cuts
        )
        # This queues the first pieces at once, where they can join another recording's batch.
        jobs = Prefetcher(jobs, self._engine.batch_size - 1, self._is_batch_incomplete)
        self._latest.append(jobs)
        joiner = _seams.Joiner()
        results = (self._finish(job, channel, joiner) for job in jobs)
        return itertools.chain([dataclasses.replace(_SILENCE, channel=channel)], results)

    def follow_all(
        self,
        blocks: Iterable[np.ndarray],
        part_seconds: float | None = None,
        *,
        provisional: bool = False,
    ) -> Iterator[Result]:
        """Runs `follow` on each channel of blocks ``[samples, channels]``, without duplicates."""
        follow = functools.partial(self.follow, part_seconds=part_seconds, provisional=provisional)
        return _sides.follow_all(blocks, self.sample_rate, follow)

    def follow(
        self,
        blocks: Iterable[np.ndarray],
        channel: int = 1,
        part_seconds: float | None = None,
        *,
        provisional: bool = False,
    ) -> Iterator[Result]:
        """Transcribes a live channel, and yields the results of each utterance when it ends.

        Args:
            blocks: the samples as they arrive, ``[samples]`` each.
            channel: the number that the results get.
            part_seconds: if given, an engine that can stream decodes in steps of this length, and
                shows partial results on standard error.
            provisional: whether to yield provisional results too, while an utterance goes on.
        """
        engine, rate = self._engine, self._engine.sample_rate
        if engine.measure_side is not None:
            user_warnings.warn(
                "this model normalizes by whole sides of conversations, but each utterance of a "
                "stream is normalized alone, which may add errors; transcribe a file instead."
            )
        context = dataclasses.replace(self._context)  # a copy, which the engine may update
        if self._vad:
            activity = voice_activity.Activity(is_live=True)
            utterances = voice_activity.utterances(blocks, rate, _LIVE_PAUSE_SECONDS, activity)
        else:
            activity = None
            # Without VAD, cut at quiet moments, in blocks of the fixed size of a stream's step.
            utterances = pauses.split_stream(_live.repack(blocks, terminal.PIECE), rate)

        preview = None
        if provisional:
            decode = functools.partial(self._decode_unbatched, context=context)
            preview = _provisional.Preview(decode, rate, engine.max_seconds)

        for first_sample, samples in utterances:
            start = first_sample / rate
            if part_seconds is not None and engine.start_stream is not None:
                stream = engine.start_stream(part_seconds)
                result = self._decode_streaming(stream, samples, start, activity)
                yield dataclasses.replace(result, channel=channel)
                continue
            submit = functools.partial(
                self._submit, first_sample=first_sample, context=context, activity=activity
            )
            if preview is None:
                joiner = _seams.Joiner()
                for cut in self._cut(samples):
                    yield self._finish(submit(cut), channel, joiner)
            else:
                preview.begin_utterance(start)
                for result in self._follow_with_preview(samples, channel, submit, preview):
                    yield dataclasses.replace(result, channel=channel)

    def _decode_streaming(
        self,
        stream: terminal.Follower,
        utterance: Iterable[np.ndarray],
        start: float,
        activity: voice_activity.Activity | None,
    ) -> Result:
        """Decodes a live utterance step by step, showing its partial text on standard error.

        Args:
            stream: the engine's incremental decoder.
            utterance: blocks of samples, as they arrive.
            start: s, where the utterance begins in its channel.
            activity: the channel's spans of speech and loud audio, by VAD; None without VAD.

        Returns:
            The final result, with times from the start of the channel.
        """
        best = terminal.follow(stream, utterance, self._engine.sample_rate, start)
        result = Result([best], join_words(best.labels, self._engine.frame_seconds))
        if activity is not None:
            result = _doubts.settle(result, activity.take(start, math.inf))
        return result.after(start)

    def _follow_with_preview(
        self,
        utterance: Iterable[np.ndarray],
        channel: int,
        submit: Callable[[_seams.Cut], _Job],
        preview: _provisional.Preview,
    ) -> Iterator[Result]:
        """Yields the result of each piece when it is complete, and provisional ones in between.

        `utterance` yields blocks of live samples, and `submit` queues a piece for decoding.
        """
        cutter, joiner = self._make_cutter(), _seams.Joiner()

        def decode_block(block: np.ndarray, cuts: list[_seams.Cut]) -> Iterator[Result]:
            """Previews a new block of samples, then decodes the pieces (`cuts`) that it ends."""
            began = time.monotonic()
            # A final piece takes long, so the preview is brought up to date before it.
            if result := preview.feed(block, at_once=bool(cuts)):
                yield result
            for cut in cuts:
                job = submit(cut)
                yield self._finish(job, channel, joiner)
                # The final result replaces the preview's words up to the next piece's start.
                next_start = job.start + cut.own_samples / self._engine.sample_rate
                # The next preview waits until the audio that arrived meanwhile has been read.
                busy_seconds = time.monotonic() - began
                if result := preview.replace_until(next_start, busy_seconds):
                    yield result

        for block in utterance:
            yield from decode_block(block, cutter.feed(block))
        yield from decode_block(np.zeros(0, np.float32), [cutter.finish()])

    def _make_cutter(self) -> _seams.Cutter:
        """Returns a cutter, which splits one utterance into pieces that fit the engine."""
        # Only the best text has times, so n-best lists cannot be joined within an overlap.
        overlap_seconds = self._engine.overlap_seconds if self._nbest == 1 else 0.0
        return _seams.Cutter(self._engine.sample_rate, self._engine.max_seconds, overlap_seconds)

    def _cut(self, utterance: Iterable[np.ndarray]) -> Iterator[_seams.Cut]:
        """Cuts an utterance's blocks of samples into pieces that fit the engine."""
        cutter = self._make_cutter()
        for block in utterance:
            yield from cutter.feed(block)
        yield cutter.finish()

    def _submit(
        self,
        cut: _seams.Cut,
        first_sample: int,
        context: Context,
        activity: voice_activity.Activity | None,
        moments: np.ndarray | None = None,
        is_whole_row: bool = False,
    ) -> _Job:
        """Queues a piece of the utterance that begins at `first_sample`.

        `activity` is the channel's VAD record, or None without VAD. Returns the job, which gets its
        result when its batch is decoded; an empty piece gets an empty result at once.
        """
        rate, waveform = self._engine.sample_rate, cut.waveform
        start = (first_sample + cut.offset) / rate
        heard = None
        piece = Piece(waveform, context, moments=moments, is_whole_row=is_whole_row)
        if activity is not None:
            heard = activity.take(start, start + len(waveform) / rate)
            # In seconds from the piece's start, between each two spans of speech.
            pause_middles = [
                (previous_end + following_start) / 2
                for (_, previous_end), (following_start, _) in itertools.pairwise(heard.speech)
            ]
            piece = dataclasses.replace(piece, has_speech=bool(heard.speech), pauses=pause_middles)
        # The next piece begins after `own_samples`; any further samples overlap with it.
        overlaps_next = cut.own_samples < len(waveform)
        next_start = start + cut.own_samples / rate if overlaps_next else None
        job = _Job(piece, start, heard, next_start)
        if len(waveform):
            self._queue.append(job)
        else:
            job.result = _SILENCE
        return job

    def _finish(self, job: _Job, channel: int, joiner: _seams.Joiner) -> Result:
        """Decodes a piece, retries and filters its words, and merges it with the previous piece.

        The result's times count from the start of the recording.
        """
        piece, result = job.piece, self._wait_for(job)
        has_speech = piece.has_speech and len(piece.waveform) > 0
        # A second try would lose the alternatives, and would cut a test set's row.
        if has_speech and self._nbest == 1 and not piece.is_whole_row:
            result = self._retry_if_unsure(result, piece.waveform, piece.moments)
        if job.heard is not None:
            # Drops doubtful words outside speech, and decodes speech without words again.
            result = _doubts.settle(result, job.heard, functools.partial(self._decode_span, job))
        if has_speech:
            self._engine.review(result.words)  # may warn of them
        result = joiner.take(result.after(job.start), job.next_start)
        return dataclasses.replace(result, channel=channel)

    def _wait_for(self, job: _Job) -> Result:
        """Decodes batches from the front of the queue until `job` has its result."""
        if self._progress is not None:
            self._progress(job.start)
        while job.result is None:
            batch = self._queue[: self._engine.batch_size]
            try:
                results = self._decode([member.piece for member in batch], self._nbest)
            except BaseException:
                # Only this job fails. The rest of its batch stays queued, and is decoded again.
                self._queue.remove(job)
                raise
            for member, result in zip(batch, results, strict=True):
                member.result = result
            del self._queue[: len(batch)]
        return job.result

    def _decode_span(self, job: _Job, span: voice_activity.Span) -> list[Word]:
        """Decodes a part of a piece by itself; the words' times count from the piece's start."""
        first, last = (round(seconds * self._engine.sample_rate) for seconds in span)
        part = job.piece.waveform[first:last]
        result = self._decode_unbatched(part, moments=job.piece.moments)
        return self._retry_if_unsure(result, part, job.piece.moments).after(span[0]).words

    def _retry_if_unsure(
        self, result: Result, waveform: np.ndarray, moments: np.ndarray | None
    ) -> Result:
        """Decodes `waveform` again if `result` has low confidence; returns the better result."""
        rate, confidence = self._engine.sample_rate, self._engine.sure_confidence
        decode = functools.partial(self._decode_unbatched, moments=moments)
        return _second_tries.improve(result, waveform, rate, decode, confidence)

    def _decode_unbatched(
        self,
        waveform: np.ndarray,
        context: Context | None = None,
        moments: np.ndarray | None = None,
    ) -> Result:
        """Decodes a waveform immediately, bypassing the queue; by default with a fresh context."""
        # The engine may update the context, which the queued pieces share, so it gets a copy.
        piece = Piece(waveform, dataclasses.replace(context or self._context), moments=moments)
        return self._decode([piece], 1)[0]

    @blas.single_threaded()
    def _decode(self, pieces: Sequence[Piece], nbest: int) -> list[Result]:
        """Calls the engine with single-threaded BLAS, since searches run many small matmuls."""
        return self._engine.transcribe(pieces, nbest)


def _raise_when_read(error: Exception) -> Iterator[Result]:
    """Returns an iterator that raises `error` in place of its first result."""
    yield from ()  # makes this a generator, whose body runs only when it is read
    raise error
