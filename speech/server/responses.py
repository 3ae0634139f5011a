"""Transcripts in the formats of OpenAI's audio API.

The objects are `Transcription`, `TranscriptionVerbose`, `TranscriptionTextDeltaEvent` and
`TranscriptionTextDoneEvent` of the package `openai`, and their counterparts for translations.
"""

import collections
import json
import math
import statistics
import zlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from ...core.guards import extras
from .. import languages
from ..api import Transcription
from ..pipeline import formats, terminal
from ..pipeline.engine import Result
from ..pipeline.formats import Recording, Segment
from ..transcript import Word, join_texts
from .errors import ApiError
from .forms import Form

with extras.needed("serve"):
    from starlette.responses import JSONResponse, PlainTextResponse, Response

WARNINGS_HEADER = "x-gossamer-warnings"  # a JSON list, since text and subtitles have no other place
_MAX_HEADER_BYTES = 3000  # of that list; nginx takes 4,096 for all headers by default
_MIN_CONFIDENCE = 1e-10  # keeps a logarithm finite, as JSON needs it
_ERROR_HEADERS = {
    401: {"www-authenticate": "Bearer"},
    408: {"connection": "close"},
    429: {"retry-after": "1"},  # s
    500: {"connection": "close"},  # which uvicorn does after an exception
}


def render(recording: Recording, seconds: float, form: Form, warnings: Sequence[str]) -> Response:
    """Decodes all of a recording, and writes it as the form asks.

    Args:
        recording: whose results have not been read.
        seconds: its length.
        form: the request.
        warnings: of the request; the list may grow while the recording is decoded.
    """
    recording = formats.complete(recording)
    results = [result for channel in recording.channels for result in channel]
    warnings = [*warnings, *_warn_of_skipped(results)]
    headers = _make_warnings_header(warnings)
    if form.response_format == "srt":
        return PlainTextResponse("".join(formats.srt(recording)), headers=headers)
    if form.response_format == "vtt":
        cues = "".join(formats.vtt(recording))
        return PlainTextResponse(formats.HEADS["vtt"] + cues, headers=headers)

    transcription = Transcription(*formats.collect(recording))
    if form.response_format == "text":
        return PlainTextResponse(f"{transcription.text}\n", headers=headers)
    content: dict[str, Any] = {"text": transcription.text}
    if form.response_format == "verbose_json":
        content |= _describe_details(transcription, seconds, form)
        content["skipped"] = _describe_skipped(recording)
    if not form.task.translate:
        content["languages"] = _describe_languages(results)
        content["usage"] = {"type": "duration", "seconds": math.ceil(seconds)}
    if form.has_logprobs:
        content["logprobs"] = _describe_logprobs(transcription.words)
    if warnings:
        content["warnings"] = warnings
    return JSONResponse(content, headers=headers)


def render_error(error: ApiError) -> Response:
    """Writes an error in OpenAI's shape."""
    return JSONResponse(error.body(), error.status, _ERROR_HEADERS.get(error.status))


def events(recording: Recording, form: Form, warnings: Sequence[str]) -> Iterator[bytes]:
    """Yields a server-sent event for each segment once it is decoded, and one for the whole text.

    The arguments are those of `render`.
    """
    results: list[Result] = []

    def keep_results(channel: Iterable[Result]) -> Iterator[Result]:
        for result in channel:
            results.append(result)
            yield result

    recording = recording._replace(channels=list(map(keep_results, recording.channels)))
    deltas, logprobs = [], []
    for segment, delta in _with_separators(formats.segments(recording)):
        content: dict[str, Any] = {"type": "transcript.text.delta", "delta": delta}
        if form.has_logprobs:
            content["logprobs"] = _describe_logprobs(segment.words, before="".join(deltas[-1:]))
            logprobs += content["logprobs"]
        deltas.append(delta)
        yield event(content)

    content = {"type": "transcript.text.done", "text": "".join(deltas)}
    content["languages"] = _describe_languages(results)
    if form.has_logprobs:
        content["logprobs"] = logprobs
    if warnings := [*warnings, *_warn_of_skipped(results)]:
        content["warnings"] = warnings
    yield event(content)


def event(content: dict[str, Any]) -> bytes:
    """Encodes one server-sent event, which carries a JSON object."""
    return f"data: {json.dumps(content)}\n\n".encode()


def _warn_of_skipped(results: Sequence[Result]) -> list[str]:
    """Words the warning about loud sound that gave no words, if there is such sound."""
    spans = [span for result in results for span in result.skipped]
    return [terminal.describe_skipped(Path("file"), spans)] if spans else []


def _make_warnings_header(warnings: Sequence[str]) -> dict[str, str]:
    """Makes the header with as many of the warnings as fit; JSON escapes them to one ASCII line."""
    fitting = list(warnings)
    while len(json.dumps(fitting)) > _MAX_HEADER_BYTES:
        fitting.pop(0)  # the first are about fields, the last about the sound
    return {WARNINGS_HEADER: json.dumps(fitting)} if fitting else {}


def _describe_languages(results: Sequence[Result]) -> list[dict[str, str]]:
    """Lists a `TranscriptionLanguage` for each language of the words, the most frequent first."""
    counts = collections.Counter(result.language for result in results for _ in result.words)
    return [{"code": code} for code, _ in counts.most_common() if code is not None]


def _describe_logprobs(words: Sequence[Word], before: str = "") -> list[dict[str, Any]]:
    """Lists a `Logprob` for each word; joined, their tokens continue the text `before`."""
    logprobs = []
    for word in words:
        token = _continue_text(before, word.text)
        logprobs.append({"token": token, "bytes": list(token.encode()), "logprob": _log_prob(word)})
        before = word.text
    return logprobs


def _log_prob(word: Word) -> float | None:
    """Takes the logarithm of a word's confidence, if it has one."""
    return None if word.confidence is None else math.log(max(word.confidence, _MIN_CONFIDENCE))


def _describe_details(transcription: Transcription, seconds: float, form: Form) -> dict[str, Any]:
    """Returns the fields that verbose JSON has beyond the text."""
    code = "en" if form.task.translate else transcription.language or "unknown"
    details: dict[str, Any] = {
        "task": "translate" if form.task.translate else "transcribe",
        "language": languages.NAMES.get(code, code),
        "duration": round(seconds, 3),
    }
    if "segment" in form.granularities:
        numbered = enumerate(_with_separators(transcription.segments))
        details["segments"] = [
            _describe_segment(index, segment, text) for index, (segment, text) in numbered
        ]
    if "word" in form.granularities:
        details["words"] = [{"word": word.text, **_times(word)} for word in transcription.words]
    return details


def _describe_segment(index: int, segment: Segment, text: str) -> dict[str, Any]:
    """Describes a segment as a `TranscriptionSegment`, with its channel."""
    log_probs = [value for value in map(_log_prob, segment.words) if value is not None]
    encoded = text.encode()
    return {
        "id": index,
        **_times(segment),
        "text": text,
        "channel": segment.channel,
        "avg_logprob": statistics.fmean(log_probs) if log_probs else 0.0,
        "compression_ratio": len(encoded) / len(zlib.compress(encoded)),
        # Clients require these. They describe OpenAI's decoder, so they are constant here.
        "seek": 0,
        "tokens": [],
        "temperature": 0.0,
        "no_speech_prob": 0.0,
    }


def _describe_skipped(recording: Recording) -> list[dict[str, float]]:
    """Lists the loud stretches of a complete recording in which no words were recognized."""
    return [
        {"channel": result.channel, "start": round(float(start), 3), "end": round(float(end), 3)}
        for results in recording.channels
        for result in results
        for start, end in result.skipped
    ]


def _with_separators(segments: Iterable[Segment]) -> Iterator[tuple[Segment, str]]:
    """Yields each segment with its text and any space before it, since clients join the texts."""
    previous = ""
    for segment in segments:
        yield segment, _continue_text(previous, segment.text)
        previous = segment.text


def _continue_text(before: str, text: str) -> str:
    """Puts a space in front of a text, if it needs one after the text `before`."""
    return join_texts([before, text])[len(before) :] if before else text


def _times(span: Segment | Word) -> dict[str, float]:
    return {"start": round(float(span.start), 3), "end": round(float(span.end), 3)}
