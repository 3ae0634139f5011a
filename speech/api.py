"""One interface to every recognizer: `load`, then `transcribe`, `evaluate`, `align` or `stream`.

An engine wraps one model for the `Pipeline`, which cuts audio into chunks (pieces) and decodes each
to a `Result`. A `Source` is audio that is yet to be read, and a `Recording` has the results of each
of its channels. A track is one audio stream of a media file, and a dub is a track in another
language. A block is an array of consecutive samples. A hybrid is an HMM recognizer with a neural
acoustic model.
"""

import dataclasses
import functools
import os
import statistics
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Literal, get_args

import numpy as np

from ..core.files import whole_file
from ..core.guards import user_warnings
from ..core.kernels import blas
from .audio import channel_choice
from .audio.files import reading, tracks
from .config import default_model
from .pipeline import formats, inputs
from .pipeline.engine import Engine, Result
from .pipeline.formats import Recording, Segment
from .pipeline.options import Format, Options
from .pipeline.pipeline import Pipeline, Source
from .recognizers import families
from .transcript import Transcript, Word, join_pieces, join_texts

if TYPE_CHECKING:
    from .corpora.corpus import Utterance
    from .scoring.word_error import WordErrorRate

_MIN_ALIGNED_CONFIDENCE = 0.15  # a lower mean over the words suggests the text of another recording

Audio = str | os.PathLike[str] | BinaryIO | np.ndarray
"""A path, a file that is open in binary mode, or an array ``[samples]`` or ``[samples, channels]``
of floats in [-1, 1], int16 or int32."""


@dataclasses.dataclass(frozen=True)
class Alternative:
    """An entry of an n-best list: one possible text of a whole channel."""

    text: str
    score: float  # log probability, with the language models; it compares entries of one list
    channel: int  # counted from 1


@dataclasses.dataclass(frozen=True)
class Transcription:
    """The transcript of a recording.

    Attributes:
        segments: the phrases of all channels, ordered by their start.
        language: code of the language of most words, if the model detects languages.
        path: the recording's file; "samples" for an array, "file" for a file without a name.
        alternatives: the n-best list of each channel in turn, best first; see `nbest` of
            `SpeechRecognizer.transcribe`.
        skipped: loud sound in which no words were recognized: music and noise, or speech that was
            missed. Each stretch has its channel, and its start and end in seconds.

    Example:
        >>> from gossamer.speech import Segment, Transcription, Word
        >>> words = [Word("Good", 0.5, 0.8), Word("morning.", 0.8, 1.4)]
        >>> transcription = Transcription([Segment(channel=1, start=0.5, words=words)])
        >>> print(transcription.format("srt").strip())
        1
        00:00:00,500 --> 00:00:01,500
        Good morning.
    """

    segments: list[Segment]
    language: str | None = None
    path: Path = dataclasses.field(default=Path("samples"), compare=False)
    alternatives: list[Alternative] = dataclasses.field(
        default_factory=list, compare=False, repr=False
    )
    skipped: list[tuple[int, float, float]] = dataclasses.field(
        default_factory=list, compare=False, repr=False
    )

    @property
    def text(self) -> str:
        """The full text; where channels speak at once, one's sentence follows the other's."""
        return join_texts(segment.text for segment in formats.in_reading_order(self.segments))

    @property
    def words(self) -> list[Word]:
        """All words with their start, end and confidence, in the order of `text`."""
        return [
            word for segment in formats.in_reading_order(self.segments) for word in segment.words
        ]

    def format(
        self, format: Format, *, line_length: int = 42, lines: int = 2, wrap: bool = True
    ) -> str:
        """Formats the transcript as `gossamer transcribe --format` writes it.

        Args:
            format: `txt`, subtitles (`srt`, `vtt`), a table of segments (`tsv`), a JSON object
                (`jsonl`), or words for sclite (`ctm`).
            line_length: most characters in a line of subtitles.
            lines: most lines of a subtitle.
            wrap: if False, each subtitle is a whole segment on one line.

        Raises:
            ValueError: if there is no such format, or a size is below 1.
        """
        if format not in get_args(Format):
            raise ValueError(
                f"`format` must be one of {', '.join(get_args(Format))}, got {format!r}."
            )
        options = Options(format=format, line_length=line_length, lines=lines, wrap=wrap)
        options.check_output()
        # `HEADS` has the header with which a VTT or TSV file begins.
        return formats.HEADS.get(format, "") + "".join(formats.render(self._recording(), options))

    def write(
        self, path: str | os.PathLike[str], format: Format | None = None, **subtitle_options: Any
    ) -> None:
        """Writes the transcript to a file in UTF-8, which appears only when it is complete.

        Args:
            path: of the file, in a folder that exists.
            format: as for the method `format`; by default the suffix of `path`.
            **subtitle_options: `line_length`, `lines` and `wrap` of the method `format`.
        """
        suffix: Any = Path(path).suffix.removeprefix(".").lower()
        whole_file.write_text(path, self.format(format or suffix, **subtitle_options))

    def _recording(self) -> Recording:
        """Returns the transcript as a `Recording`, which the functions of `formats` accept."""
        # The `Recording` from which this transcript was made also knows silent channels and where
        # chunks end. It is used if it still gives these segments, so that no edit of them is lost.
        original = vars(self).get("_original")  # set by `_as_transcription`
        if original is not None and formats.collect(original) == (self.segments, self.language):
            return original
        channels: dict[int, list[Result]] = {}
        for segment in self.segments:
            # Each segment becomes a result with one hypothesis, without character times or score.
            transcripts = [Transcript(segment.text, [], 0.0)]
            result = Result(
                transcripts, segment.words, self.language, segment.channel, segment.start
            )
            channels.setdefault(segment.channel, []).append(result)
        return Recording(self.path, self.path.stem, [channels[key] for key in sorted(channels)])


@dataclasses.dataclass(frozen=True)
class Alignment:
    """Word and phone times of a known text."""

    words: list[Word]
    phones: list[Word]  # empty unless the model is a hybrid
    seconds: float  # length of the recording


class SpeechRecognizer:
    """A recognizer with its decoding options, as `load` returns it.

    Attributes:
        engine: the model as the pipeline sees it, a `pipeline.engine.Engine`.
        sample_rate: the model's own rate in Hz; audio of other rates is resampled.

    Example:
        >>> from importlib.resources import files
        >>> from gossamer.speech import load
        >>> recording = files("gossamer.speech") / "prompts/auth-thankyou.flac"
        >>> recognizer = load("prompts")
        >>> [word.text for word in recognizer.transcribe(recording).words]
        ['thank', 'you']
    """

    def __init__(self, family: Engine, *, vad: bool = True):
        self.engine, self.sample_rate, self._vad = family, family.sample_rate, vad

    def transcribe(
        self,
        audio: Audio,
        sample_rate: int | None = None,
        *,
        channel: int | None = None,
        language: str | None = None,
        prompt: str | None = None,
        nbest: int = 1,
        audio_stream: int | None = None,
    ) -> Transcription:
        """Transcribes a recording of any length.

        Args:
            audio: a path, a binary file (read from its current position), or samples.
            sample_rate: of an array of samples, in Hz.
            channel: counted from 1 through all tracks; by default each channel that is no copy of
                another, separately.
            language: for Whisper, the code or English name of the language of this recording; by
                default the one given to `load`, else it is detected.
            prompt: for Whisper, a text whose names, spelling and style the transcript is to follow.
            nbest: length of the n-best lists in `Transcription.alternatives`. For Whisper and
                transducers it must not exceed the `beam` given to `load`.
            audio_stream: the only audio stream (track) to read, from 1; by default all but dubs.

        Raises:
            ValueError: if the audio cannot be read, or the model cannot obey an option.
        """
        pipeline = Pipeline(
            self.engine, vad=self._vad, nbest=nbest, language=language, prompt=prompt
        )
        (recording,) = pipeline.read_all([self._open(audio, sample_rate, audio_stream)], channel)
        return _as_transcription(recording, nbest)

    def transcribe_all(
        self,
        recordings: Iterable[Audio] | str | os.PathLike[str],
        sample_rate: int | None = None,
        *,
        channel: int | None = None,
        language: str | None = None,
        prompt: str | None = None,
        nbest: int = 1,
        audio_stream: int | None = None,
        on_error: Callable[[Exception], object] | None = None,
    ) -> Iterator[Transcription]:
        """Transcribes many recordings, and yields their transcripts in order as they are done.

        Transducers and Whisper decode pieces of several recordings in one batch, which is faster
        than a loop over `transcribe`. Recordings are read ahead, one at a time. A transducer runs
        on the GPU or TPU, if JAX has one.

        Args:
            recordings: paths, binary files or arrays; or a folder. A folder stands for all
                recordings below it, sorted by path.
            sample_rate: of the arrays among them, in Hz.
            channel: counted from 1 through all tracks; by default each channel that is no copy of
                another, separately.
            language: for Whisper, the language of all these recordings.
            prompt: for Whisper, a text whose names, spelling and style the transcript is to follow.
            nbest: length of the n-best lists in `Transcription.alternatives`.
            audio_stream: the only audio stream (track) to read, from 1; by default all but dubs.
            on_error: is given the error of an unreadable recording, which is then skipped. By
                default the error is raised, after the transcripts before it.

        Raises:
            ValueError: if a recording cannot be read, a folder holds none, or the model cannot obey
                an option.
        """
        if isinstance(recordings, str | os.PathLike):
            recordings = [recordings]
        elif isinstance(recordings, np.ndarray) or hasattr(recordings, "read"):
            raise ValueError(
                "`recordings` must be a list or a folder; give one recording to `transcribe`."
            )
        engine = self.engine.for_many_recordings()
        pipeline = Pipeline(engine, vad=self._vad, nbest=nbest, language=language, prompt=prompt)

        def sources() -> Iterator[Source]:
            """Yields a lazily read `Source` for each recording, and for each file of a folder."""
            for audio in recordings:
                if isinstance(audio, str | os.PathLike):
                    for path, name in inputs.find([Path(audio)]):  # expands a folder
                        yield dataclasses.replace(self._open(path, None, audio_stream), name=name)
                else:
                    yield self._open(audio, sample_rate, audio_stream)

        def transcriptions() -> Iterator[Transcription]:
            """Yields each recording's transcript; an error goes to `on_error`, or is raised."""
            for recording in pipeline.read_all(sources(), channel):
                try:
                    yield _as_transcription(recording, nbest)
                except (ValueError, OSError) as error:
                    if on_error is None:
                        raise
                    on_error(error)

        # An inner generator, so that wrong arguments raise at the call, not at the first result.
        return transcriptions()

    def evaluate(
        self, utterances: Sequence["Utterance"], *, report: str | os.PathLike[str] | None = None
    ) -> "WordErrorRate":
        """Transcribes a split of a corpus, and scores it against its texts.

        Each row of up to two minutes is decoded whole, as for published error rates; for Whisper
        and a transducer on its encoder, the limit is 30 s. Longer rows are cut as in `transcribe`.

        Case and punctuation do not count. For Parakeet and Whisper, which write numerals, use
        ``gossamer evaluate``. A transducer runs on the GPU or TPU, if JAX has one.

        Args:
            utterances: a split of `open_data`, such as ``corpus.dev``.
            report: an HTML file to write, with the error rates, the speed, and some recordings
                beside their transcripts.

        Returns:
            The word error `rate` with its 95% interval from `low` to `high`, the
            `character_error_rate`, and the counts of each kind of error.

        Raises:
            ValueError: if there are no utterances.
        """
        from .jobs import evaluation, run_report

        if report is not None:
            whole_file.check_folder(report)
        result = evaluation.evaluate_engine(self.engine, utterances, vad=self._vad)
        if report is not None:
            run_report.write_without_run(Path(report), utterances, result)
        return result.errors

    @blas.single_threaded()
    def align(
        self,
        audio: Audio,
        text: str,
        sample_rate: int | None = None,
        *,
        channel: int | None = None,
        lexicon: str | None = None,
        audio_stream: int | None = None,
        progress: Callable[[float], object] | None = None,
    ) -> Alignment:
        """Finds the time of each word of a known text (forced alignment); warns if it fits badly.

        Args:
            audio: a path, a binary file, or samples.
            text: the transcript as it is written, with capitals, punctuation and numbers.
            sample_rate: of an array of samples, in Hz.
            channel: counted from 1 through all tracks; required for multichannel audio.
            lexicon: for a hybrid: `cmu`, `graphemic` or a file; by default the model's own.
            audio_stream: the only audio stream (track) to read, from 1; by default all but dubs.
            progress: is told, again and again, how many seconds of audio have been read.

        Raises:
            ValueError: if the audio cannot be read, or the text does not fit it at all.
        """
        source = self._open(audio, sample_rate, audio_stream)
        blocks = channel_choice.take_one(source.open_tracks(), source.path, channel)
        num_samples = 0

        def counted_blocks() -> Iterator[np.ndarray]:
            """Yields `blocks`, while counting their samples and reporting to `progress`."""
            nonlocal num_samples
            for block in blocks:
                if progress is not None:
                    progress(num_samples / self.sample_rate)
                num_samples += len(block)
                yield block

        if self.engine.align is not None:
            aligned = self.engine.align(counted_blocks(), text, lexicon)
        else:
            # Without an aligner of its own, the model transcribes, and the two texts are matched.
            from .recognizers import _aligning

            aligned = _aligning.by_transcript(self.engine, counted_blocks(), text, lexicon)
        seconds = num_samples / self.sample_rate
        if aligned is None:
            raise ValueError(
                f"{source.path}: its {seconds:.2f} s do not fit the {len(text.split())} words; is "
                "it the right text?"
            )
        words, phones = aligned
        confidence = statistics.fmean(word.confidence or 0.0 for word in words)
        if confidence < _MIN_ALIGNED_CONFIDENCE:
            user_warnings.warn(
                f"{source.path}: the text does not fit the audio (mean confidence "
                f"{confidence:.2f}); is it the right text?"
            )
        return Alignment(words, phones, seconds)

    def stream(
        self,
        blocks: Iterable[np.ndarray],
        sample_rate: int,
        *,
        language: str | None = None,
        prompt: str | None = None,
        provisional: bool = False,
    ) -> Iterator[Segment]:
        """Transcribes live audio, and yields the final segments of an utterance at each pause.

        Args:
            blocks: ``[samples]`` or ``[samples, channels]`` as they arrive, in blocks of any size.
                Each channel is transcribed by itself, and speech on several is written once.
            sample_rate: of the samples, in Hz.
            language: for Whisper, the code or English name of the language of this stream.
            prompt: for Whisper, a text whose names, spelling and style the transcript is to follow.
            provisional: whether to yield, about once a second, also all words that are not final
                yet. They are one segment that `is_provisional`, and the next segment replaces it.
        """
        pipeline = Pipeline(self.engine, vad=self._vad, language=language, prompt=prompt)
        converted = reading.convert_samples(blocks, sample_rate, self.sample_rate)
        yield from formats.live_segments(pipeline.follow_all(converted, provisional=provisional))

    def _open(self, audio: Any, sample_rate: int | None, audio_stream: int | None) -> Source:
        """Opens a recording of any kind, whose samples are read and checked on demand."""
        rate = self.sample_rate
        if isinstance(audio, str | os.PathLike):
            path = Path(audio)
            open_tracks = functools.partial(tracks.stream_all, path, rate, audio_stream)
            return Source(path, path.stem, open_tracks)
        if hasattr(audio, "read"):
            name = getattr(audio, "name", None)  # a number for pipes and temporary files
            path = Path(name if isinstance(name, str) else "file")
            open_tracks = functools.partial(inputs.open_file, audio, str(path), rate, audio_stream)
            return Source(path, path.stem, open_tracks)
        blocks = reading.convert_samples([audio], sample_rate, rate)
        return Source(Path("samples"), "samples", lambda: [blocks])  # An array is a single track.


def _as_transcription(recording: Recording, nbest: int) -> Transcription:
    """Decodes a recording to its end, and collects its segments, n-best lists and gaps."""
    recording = formats.complete(recording)
    alternatives, skipped = [], []
    for channel_results in recording.channels:
        chunks = list(channel_results)
        for chunk in chunks:
            skipped += [(chunk.channel, start, end) for start, end in chunk.skipped]
        # A channel is decoded in chunks, whose n-best lists are joined into one for the channel.
        nbest_lists = [chunk.transcripts for chunk in chunks]
        for text, _, score in join_pieces(nbest_lists, nbest):
            alternatives.append(Alternative(text, float(score), chunks[0].channel))
    segments, language = formats.collect(recording)
    transcription = Transcription(segments, language, recording.path, alternatives, skipped)
    # `Transcription.format` uses the recording. It is no dataclass field, so that `asdict` and
    # `replace` see only the public ones; `vars` allows the assignment in a frozen dataclass.
    vars(transcription)["_original"] = recording
    return transcription


def load(
    model: str | os.PathLike[str] = default_model.PARAKEET,
    *,
    module: Any = None,
    runtime: Literal["auto", "jax", "onnx"] = "auto",
    vad: bool = True,
    **options: Any,
) -> SpeechRecognizer:
    """Loads a speech recognizer.

    Args:
        model: `parakeet`, whose first use downloads 2.5 GB; `whisper-base` and its like; such a
            model by its name on the Hugging Face hub, its folder or its file; a bundled one
            (`english`, `english-transducer`); a run folder, a packed transducer, or an export.
        module: for the file of your own transducer, a Linen or NNX module of the class and sizes
            that `save` was given. It need not be trained or quantized, and is left unchanged.
        runtime: `auto` uses NumPy and native kernels, ONNX Runtime for exports, and JAX for
            Parakeet, Whisper and a `module`. With a GPU or TPU, a transducer's `evaluate` and
            `transcribe_all` use JAX too.
        vad: whether to skip silence, and to keep of sound that a voice activity detector rejects
            only the phrases of which the recognizer is sure.
        **options: decoding options, named as in `gossamer transcribe --help`. Every model takes
            hotwords: `words` (a list or a file), `domain` and `boost`. Whisper takes `beam`,
            `bits`, `language`, `translate` and `full_windows`. A transducer takes `beam`,
            `language_model`, `language_weight`, `source_model`, `source_weight` and
            `length_reward`. Parakeet takes these but `source_model`, and `bits` and
            `activation_bits`. A hybrid, such as `english`, takes `arpa`, `acoustic_scale`,
            `rescore` and `graph_beam`, the pruning threshold of its search in nats (14 by default).
            With ``cache_frames=True``, a transducer keeps the frames of its frozen encoder on disk
            (0.2 GB per hour), for recordings that are decoded again, as in tuning a search.

    Raises:
        ValueError: if there is no such model, it cannot be downloaded, or it has no such option.

    Example:
        >>> from importlib.resources import files
        >>> from gossamer.speech import load
        >>> recording = files("gossamer.speech") / "prompts/agent-pass.flac"
        >>> load("english").transcribe(recording).text
        'please enter your password followed by the pound key'
    """
    name = model if isinstance(model, str) else Path(model)
    if module is not None:
        options["module"] = module
    return SpeechRecognizer(families.open_model(name, runtime, options), vad=vad)
