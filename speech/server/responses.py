"""Transcripts in the formats of OpenAI's audio API.

The objects are `Transcription`, `TranscriptionVerbose`, `TranscriptionTextDeltaEvent` and
`TranscriptionTextDoneEvent` of the package `openai`, and their counterparts for translations.
"""

import json
import math
import statistics
import zlib
from collections.abc import Iterable, Iterator
from typing import Any

from starlette.responses import JSONResponse, PlainTextResponse, Response

from .. import languages
from ..api import Transcription
from ..pipeline import formats
from ..pipeline.formats import Recording, Segment
from ..transcript import Word, join_texts
from .forms import Form

_MIN_CONFIDENCE = 1e-10  # keeps a logarithm finite, as JSON needs it


def render(recording: Recording, seconds: float, form: Form) -> Response:
    """Decodes all of a recording of `seconds`, and writes it as the form asks."""
    recording = formats.complete(recording)
    if form.response_format == "srt":
        return PlainTextResponse("".join(formats.srt(recording)))
    if form.response_format == "vtt":
        return PlainTextResponse(formats.HEADS["vtt"] + "".join(formats.vtt(recording)))

    transcription = Transcription(*formats.collect(recording))
    if form.response_format == "text":
        return PlainTextResponse(f"{transcription.text}\n")
    content: dict[str, Any] = {"text": transcription.text}
    if form.response_format == "verbose_json":
        content |= _describe_details(transcription, seconds, form)
        content["skipped"] = _describe_skipped(recording)
    if not form.task.translate:
        content["usage"] = {"type": "duration", "seconds": math.ceil(seconds)}
    return JSONResponse(content)


def events(recording: Recording) -> Iterator[bytes]:
    """Server-sent events: a delta for each segment once it is decoded, and then the whole text."""
    deltas = []
    for _, delta in _with_separators(formats.segments(recording)):
        deltas.append(delta)
        yield event({"type": "transcript.text.delta", "delta": delta})
    yield event({"type": "transcript.text.done", "text": "".join(deltas)})


def event(content: dict[str, Any]) -> bytes:
    """One server-sent event, which carries a JSON object."""
    return f"data: {json.dumps(content)}\n\n".encode()


def _describe_details(transcription: Transcription, seconds: float, form: Form) -> dict[str, Any]:
    """The fields that verbose JSON has beyond the text."""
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
    """A `TranscriptionSegment`, with its channel."""
    log_probs = [
        math.log(max(word.confidence, _MIN_CONFIDENCE))
        for word in segment.words
        if word.confidence is not None
    ]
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
    """The loud stretches of a complete recording in which no words were recognized."""
    return [
        {"channel": result.channel, "start": round(float(start), 3), "end": round(float(end), 3)}
        for results in recording.channels
        for result in results
        for start, end in result.skipped
    ]


def _with_separators(segments: Iterable[Segment]) -> Iterator[tuple[Segment, str]]:
    """Each segment with its text and any space before it, since clients concatenate the texts."""
    previous = ""
    for segment in segments:
        joined = join_texts([previous, segment.text]) if previous else segment.text
        yield segment, joined[len(previous) :]
        previous = segment.text


def _times(span: Segment | Word) -> dict[str, float]:
    return {"start": round(float(span.start), 3), "end": round(float(span.end), 3)}
