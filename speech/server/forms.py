"""Receives the multipart form of a request, and checks its fields.

The fields are those of `TranscriptionCreateParams` and `TranslationCreateParams` in the package
`openai`. Unknown ones are ignored, since programs send those of other servers too. So is
`chunking_strategy`: the pipeline always cuts at pauses.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import IO

from ...core.guards import extras, limits
from . import notices
from .errors import ApiError, ClientGoneError
from .names import ModelNames
from .recognizer import Task
from .settings import Limits
from .space import Claim

with extras.needed("serve"):
    from starlette.datastructures import FormData, UploadFile
    from starlette.formparsers import MultiPartException, MultiPartParser
    from starlette.requests import Request

FORMATS = ("json", "text", "srt", "verbose_json", "vtt")
INCLUDES = ("logprobs",)
_SPEAKER_FIELDS = ("known_speaker_names", "known_speaker_references")
_STREAMED_FORMATS = ("json", "text")  # events carry no times
_GRANULARITIES = ("segment", "word")


@dataclasses.dataclass(frozen=True)
class Form:
    """A request for a transcript."""

    file: IO[bytes]
    task: Task
    response_format: str  # one of `FORMATS`
    granularities: Sequence[str]  # what gets times in verbose JSON: "segment", "word" or both
    stream: bool
    has_logprobs: bool  # whether the answer gives the log probability of each word


def check_declared_size(request: Request, max_bytes: int) -> None:
    """Refuses a request by its header, before its body is read."""
    if int(request.headers.get("content-length", 0)) > max_bytes:
        raise _too_large(max_bytes)


@contextlib.asynccontextmanager
async def receive(
    request: Request, names: ModelNames, bounds: Limits, claim: Claim, *, translate: bool
) -> AsyncIterator[Form]:
    """Reads the body of a request; its file is removed at the end of the context.

    Args:
        request: whose body has not been read.
        names: of the model.
        bounds: of the size of the body, and of the time that it takes.
        claim: grows by the size of the body.
        translate: whether its route asks for English.

    Raises:
        ApiError: if the body is too large, too slow or no form, or a field is wrong.
        ClientGoneError: if the client breaks off.
    """
    if not request.headers.get("content-type", "").lower().startswith("multipart/form-data"):
        raise ApiError(
            400, "the body must be multipart/form-data, as by `curl -F file=@a.wav -F model=...`."
        )
    max_fields, field_bytes = limits.FORM_FIELDS
    async with contextlib.aclosing(_read_body(request, bounds, claim)) as body:
        parser = MultiPartParser(
            request.headers, body, max_files=1, max_fields=max_fields, max_part_size=field_bytes
        )
        try:
            fields = await parser.parse()
        except MultiPartException as error:
            reason = error.message.rstrip(".")
            raise ApiError(400, f"the form is unreadable ({reason}); correct it.") from None
    with contextlib.ExitStack() as files:
        for _, value in fields.multi_items():
            if isinstance(value, UploadFile):
                files.enter_context(value.file)
        yield _check(fields, names, translate=translate)


async def _read_body(request: Request, bounds: Limits, claim: Claim) -> AsyncGenerator[bytes]:
    """Yields the chunks of a body. They are counted, since a body need not declare its size."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + bounds.upload_timeout
    num_bytes, has_more = 0, True
    while has_more:
        stalled_at = clock() + limits.STALL_SECONDS
        try:
            async with asyncio.timeout_at(min(deadline, stalled_at)):
                message = await request.receive()
        except TimeoutError:
            complaint = f"the upload stalled for {limits.STALL_SECONDS} s; send it again."
            if deadline < stalled_at:
                complaint = (
                    f"the upload took more than {bounds.upload_timeout:g} s; compress the sound, "
                    "or start the server with a higher `--upload-timeout`."
                )
            raise ApiError(408, complaint) from None
        if message["type"] == "http.disconnect":
            raise ClientGoneError
        chunk, has_more = message.get("body", b""), message.get("more_body", False)
        num_bytes += len(chunk)
        if num_bytes > bounds.max_bytes:
            raise _too_large(bounds.max_bytes)
        claim.grow(len(chunk))
        yield chunk


def _check(fields: FormData, names: ModelNames, *, translate: bool) -> Form:
    """Makes a `Form` of the fields, or raises `ApiError` for the first that is wrong."""
    upload = fields.get("file")
    if not isinstance(upload, UploadFile):
        raise _invalid("file", "must be an uploaded file, as by `curl -F file=@a.wav`")
    # The one file of the form is `file`, so all other values are texts. An empty one is not given.
    texts = {name: value for name, value in fields.items() if isinstance(value, str) and value}

    names.check(texts.get("model"))
    _check_temperature(texts.get("temperature", "0"))
    response_format = texts.get("response_format", "json")
    if response_format == "diarized_json":
        raise _invalid(
            "response_format",
            "cannot be diarized_json, since this server does not tell speakers apart; "
            "verbose_json gives the channel of each segment",
        )
    _choose("response_format", response_format, FORMATS)

    stream = _choose("stream", texts.get("stream", "false").lower(), ("true", "false")) == "true"
    if stream and response_format not in _STREAMED_FORMATS:
        raise _invalid("stream", "gives text alone; set `response_format` to json or text")

    name = "timestamp_granularities"
    given = _read_list(fields, name)
    granularities = [_choose(name, value, _GRANULARITIES) for value in given] or ["segment"]
    if "word" in granularities and response_format != "verbose_json":
        raise _invalid(name, "needs the `response_format` verbose_json")

    for name in _SPEAKER_FIELDS:
        if _read_list(fields, name):
            notices.tell(f"`{name}` has no effect: this server does not tell speakers apart.")

    language, languages = None, ()
    if not translate:  # translations have no such fields
        language, languages = _read_languages(texts.get("language"), fields)
    keywords = tuple(_read_list(fields, "keywords"))
    task = Task(language, texts.get("prompt"), translate, languages, keywords)
    has_logprobs = _wants_logprobs(fields, can_give=stream or response_format == "json")
    return Form(upload.file, task, response_format, granularities, stream, has_logprobs)


def _read_list(fields: FormData, name: str) -> list[str]:
    """Lists the values of a field, which OpenAI's clients send as ``name[]`` and others plain."""
    values = [*fields.getlist(f"{name}[]"), *fields.getlist(name)]
    return [value for value in values if isinstance(value, str) and value]


def _read_languages(language: str | None, fields: FormData) -> tuple[str | None, tuple[str, ...]]:
    """Returns the one language that a form names, or else those that it allows."""
    languages = tuple(value for value in _read_list(fields, "languages") if value != "auto")
    for value in languages:
        if "," in value:  # "en-US,it" would pass for English, with a region
            raise _invalid("languages", f"must be sent once for each code, got {value!r:.40}")
    if language in (None, "auto"):
        return None, languages
    if languages:
        notices.tell("`languages` has no effect beside `language`; send only one of them.")
    return language, ()


def _wants_logprobs(fields: FormData, *, can_give: bool) -> bool:
    """Reads `include`. What cannot be included is worth a warning, but not the transcript."""
    included = _read_list(fields, "include")
    if any(value not in INCLUDES for value in included):
        notices.tell(
            f"`include` knows only {', '.join(INCLUDES)}; its other values have no effect."
        )
    if "logprobs" in included and not can_give:
        notices.tell("`include` has no effect in this format; set `response_format` to json.")
    return "logprobs" in included and can_give


def _check_temperature(written: str) -> None:
    """Refuses what the API does not allow. The value has no effect, since no search samples."""
    with contextlib.suppress(ValueError):
        if 0 <= float(written) <= 1:
            return
    raise _invalid("temperature", f"must be a number from 0 to 1, got {written!r:.40}")


def _choose(name: str, value: str, choices: Sequence[str]) -> str:
    """Returns the value of a field, if it is one of its choices."""
    if value not in choices:
        raise _invalid(name, f"must be one of {', '.join(choices)}, got {value!r:.40}")
    return value


def _invalid(name: str, complaint: str) -> ApiError:
    return ApiError(400, f"`{name}` {complaint}.", param=name)


def _too_large(max_bytes: int) -> ApiError:
    return ApiError(
        413,
        f"the request has more than {max_bytes:,} bytes; compress the sound, send it in parts, or "
        "start the server with a higher `--max-bytes`.",
        param="file",
        code="request_too_large",
    )
