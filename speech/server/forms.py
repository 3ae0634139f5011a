"""Receives the multipart form of a request, and checks its fields.

The fields are those of `TranscriptionCreateParams` and `TranslationCreateParams` in the package
`openai`. Unknown ones are ignored, since programs send those of other servers too.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import IO

from starlette.datastructures import FormData, UploadFile
from starlette.formparsers import MultiPartException, MultiPartParser
from starlette.requests import Request

from ...core.guards import limits
from .errors import ApiError, ClientGoneError
from .recognizer import Task

FORMATS = ("json", "text", "srt", "verbose_json", "vtt")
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


def check_declared_size(request: Request, max_bytes: int) -> None:
    """Refuses a request by its header, before its body is read."""
    if int(request.headers.get("content-length", 0)) > max_bytes:
        raise _too_large(max_bytes)


def check_model(name: str, models: Sequence[str]) -> None:
    """Refuses a name that is none of `models`. A name is only ever compared, never opened."""
    if name not in models:
        raise ApiError(
            404,
            f"this server has no model {name!r:.80}; name {' or '.join(models)}.",
            param="model",
            code="model_not_found",
        )


@contextlib.asynccontextmanager
async def receive(
    request: Request, models: Sequence[str], max_bytes: int, *, translate: bool
) -> AsyncIterator[Form]:
    """Reads the body of a request; its file is removed at the end of the context.

    Args:
        request: whose body has not been read.
        models: the names that it may give.
        max_bytes: of the body.
        translate: whether its route asks for English.

    Raises:
        ApiError: if the body is too large, stalls or is no form, or a field is wrong.
        ClientGoneError: if the client breaks off.
    """
    if not request.headers.get("content-type", "").lower().startswith("multipart/form-data"):
        raise ApiError(
            400, "the body must be multipart/form-data, as by `curl -F file=@a.wav -F model=...`."
        )
    max_fields, field_bytes = limits.FORM_FIELDS
    async with contextlib.aclosing(_read_body(request, max_bytes)) as body:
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
        yield _check(fields, models, translate=translate)


async def _read_body(request: Request, max_bytes: int) -> AsyncGenerator[bytes, None]:
    """The chunks of a body. They are counted, since a body need not declare its size."""
    num_bytes, has_more = 0, True
    while has_more:
        try:
            async with asyncio.timeout(limits.STALL_SECONDS):
                message = await request.receive()
        except TimeoutError:
            raise ApiError(
                408, f"the upload stalled for {limits.STALL_SECONDS} s; send it again."
            ) from None
        if message["type"] == "http.disconnect":
            raise ClientGoneError
        chunk, has_more = message.get("body", b""), message.get("more_body", False)
        num_bytes += len(chunk)
        if num_bytes > max_bytes:
            raise _too_large(max_bytes)
        yield chunk


def _check(fields: FormData, models: Sequence[str], *, translate: bool) -> Form:
    """Makes a `Form` of the fields, or raises `ApiError` for the first that is wrong."""
    upload = fields.get("file")
    if not isinstance(upload, UploadFile):
        raise _invalid("file", "must be an uploaded file, as by `curl -F file=@a.wav`")
    # The one file of the form is `file`, so all other values are texts. An empty one is not given.
    texts = {name: value for name, value in fields.items() if isinstance(value, str) and value}

    if "model" not in texts:
        raise _invalid("model", f"is missing; name {' or '.join(models)}")
    check_model(texts["model"], models)
    _check_temperature(texts.get("temperature", "0"))
    response_format = _choose("response_format", texts.get("response_format", "json"), FORMATS)

    stream = _choose("stream", texts.get("stream", "false").lower(), ("true", "false")) == "true"
    if stream and response_format not in _STREAMED_FORMATS:
        raise _invalid("stream", "gives text alone; set `response_format` to json or text")

    name = "timestamp_granularities"
    given = [*fields.getlist(f"{name}[]"), *fields.getlist(name)]
    granularities = [_choose(name, str(value), _GRANULARITIES) for value in given] or ["segment"]
    if "word" in granularities and response_format != "verbose_json":
        raise _invalid(name, "needs the `response_format` verbose_json")

    language = texts.get("language")
    if translate or language == "auto":  # translations have no such field
        language = None
    task = Task(language, texts.get("prompt"), translate)
    return Form(upload.file, task, response_format, granularities, stream)


def _check_temperature(written: str) -> None:
    """Refuses what the API does not allow. The value has no effect, since no search samples."""
    with contextlib.suppress(ValueError):
        if 0 <= float(written) <= 1:
            return
    raise _invalid("temperature", f"must be a number from 0 to 1, got {written!r:.40}")


def _choose(name: str, value: str, choices: Sequence[str]) -> str:
    """The value of a field, if it is one of its choices."""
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
