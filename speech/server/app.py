"""The routes of the server, as an ASGI application."""

import asyncio
import contextlib
import contextvars
import dataclasses
import hmac
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from ...core.guards import extras
from . import browsers, forms, notices, responses, uploads
from .errors import ApiError, ClientGoneError, internal_error
from .names import ModelNames
from .recognizer import Recognizer
from .settings import Access, Limits
from .space import Space

with extras.needed("serve"):
    from starlette.applications import Starlette
    from starlette.exceptions import HTTPException
    from starlette.requests import Request
    from starlette.responses import JSONResponse, Response
    from starlette.routing import Route
    from starlette.types import ASGIApp, Receive, Scope, Send


_LARGEST_REQUESTS = 2  # for which there is temporary space by default; one never shuts out the rest
_EVENT_HEADERS = [
    (b"content-type", b"text/event-stream; charset=utf-8"),
    (b"cache-control", b"no-cache"),
    (b"x-accel-buffering", b"no"),  # or nginx would hold the events back
]


def make_app(
    recognizer: Recognizer, name: str, limits: Limits, key: str | None, access: Access | None = None
) -> ASGIApp:
    """Puts a recognizer behind OpenAI's audio API.

    Args:
        recognizer: ready for requests.
        name: by which requests may ask for it, besides those that `ModelNames` adds.
        limits: of the requests.
        key: that all routes but /health require as a bearer token; None requires none.
        access: further names and origins; by default none, as for a server on loopback.
    """
    access = access or Access()
    service = _Service(recognizer, ModelNames(name, access.any_model), limits, key)
    routes = [
        Route("/v1/audio/transcriptions", _Audio(service, translate=False), methods=["POST"]),
        Route("/v1/audio/translations", _Audio(service, translate=True), methods=["POST"]),
        Route("/v1/models", service.list_models),
        Route("/v1/models/{name:path}", service.show_model),
        Route("/health", service.health),
    ]
    handlers = dict.fromkeys([ApiError, HTTPException, Exception], _answer_error)
    app = Starlette(routes=routes, exception_handlers=handlers, lifespan=service.lifespan)
    # Around all of it, so that pages can also read the answer to an unexpected error.
    return browsers.guard(app, access, has_key=key is not None)


class _Service:
    """What the routes share. Only the event loop changes it, so it needs no lock."""

    def __init__(self, recognizer: Recognizer, names: ModelNames, limits: Limits, key: str | None):
        self._recognizer, self._limits, self._key = recognizer, limits, key
        self._names = names
        request_bytes = uploads.count_most_bytes(limits, recognizer.sample_rate)
        self._space = Space(limits.max_temporary_bytes or _LARGEST_REQUESTS * request_bytes)
        self._started = int(time.time())
        self._num_requests = 0
        # A thread for each place, so that no request waits for another before the engine.
        self._workers = ThreadPoolExecutor(limits.max_requests, "request")

    @contextlib.asynccontextmanager
    async def lifespan(self, _app: Starlette) -> AsyncIterator[None]:
        """Routes warnings to their requests, and ends the worker threads after the last one."""
        with notices.route_warnings(), self._workers:
            yield

    async def health(self, _request: Request) -> Response:
        """Tells that the server is ready, and how many places of its queue are taken."""
        return JSONResponse({"status": "ok", "requests": self._num_requests})

    async def list_models(self, request: Request) -> Response:
        """Lists the names of the one model."""
        self._check_key(request)
        models = [self._describe(name) for name in self._names.list_all()]
        return JSONResponse({"object": "list", "data": models})

    async def show_model(self, request: Request) -> Response:
        """Describes the model by one of its names."""
        self._check_key(request)
        self._names.check(request.path_params["name"])
        return JSONResponse(self._describe(request.path_params["name"]))

    async def transcribe(self, request: Request, send: Send, *, translate: bool) -> None:
        """Receives a recording, and sends its transcript."""
        recognizer, limits = self._recognizer, self._limits
        self._check_key(request)
        forms.check_declared_size(request, limits.max_bytes)
        async with contextlib.AsyncExitStack() as stack:
            # All that a request holds is on this stack, and is freed however the request ends.
            stack.enter_context(self._take_place())
            claim = stack.enter_context(self._space.claim())
            warnings = stack.enter_context(notices.collect())
            form = await stack.enter_async_context(
                forms.receive(request, self._names, limits, claim, translate=translate)
            )
            gone = stack.enter_context(_watch_client(request.receive))
            sound = await self._in_worker(
                uploads.decode, form.file, recognizer.sample_rate, limits.max_seconds, gone, claim
            )
            stack.enter_context(sound.samples)
            recording = await self._in_worker(
                recognizer.transcribe, sound.open_tracks(gone), form.task, gone
            )
            if form.stream:
                await self._send_events(responses.events(recording, form, warnings), send)
            else:
                response = await self._in_worker(
                    responses.render, recording, sound.seconds, form, warnings
                )
                await response(request.scope, request.receive, send)

    async def _send_events(self, events: Iterator[bytes], send: Send) -> None:
        """Sends each event as soon as a worker has made it."""
        await send({"type": "http.response.start", "status": 200, "headers": _EVENT_HEADERS})
        last = b""
        try:
            while event := await self._in_worker(next, events, b""):
                await send({"type": "http.response.body", "body": event, "more_body": True})
        except ClientGoneError:
            raise
        except Exception:  # the status has been sent, so the error becomes an event
            logging.getLogger(__name__).exception("A stream of events failed.")
            last = responses.event(internal_error().body())
        await send({"type": "http.response.body", "body": last})

    async def _in_worker[Value](self, function: Callable[..., Value], *arguments: Any) -> Value:
        context = contextvars.copy_context()  # so that its warnings find their request
        return await asyncio.wrap_future(self._workers.submit(context.run, function, *arguments))

    @contextlib.contextmanager
    def _take_place(self) -> Iterator[None]:
        """Holds a place in the queue; raises `ApiError` if there is none."""
        if self._num_requests >= self._limits.max_requests:
            raise ApiError(
                429,
                f"the server is busy with {self._num_requests} request(s); try again, or start it "
                "with a higher `--max-requests`.",
                code="rate_limit_exceeded",
            )
        self._num_requests += 1
        try:
            yield
        finally:
            self._num_requests -= 1

    def _check_key(self, request: Request) -> None:
        if self._key is None:
            return
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        # In constant time, or the delay would tell how much of a guess is right.
        is_right = hmac.compare_digest(token.encode(), self._key.encode())
        if scheme.lower() != "bearer" or not is_right:
            raise ApiError(
                401,
                "the key is missing or wrong; send the server's as `Authorization: Bearer KEY`.",
                code="invalid_api_key",
            )

    def _describe(self, name: str) -> dict[str, Any]:
        return {"id": name, "object": "model", "created": self._started, "owned_by": "gossamer"}


@dataclasses.dataclass(frozen=True)
class _Audio:
    """A route for audio. It sends its own response, to hold its place until the last event."""

    service: _Service
    translate: bool

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with contextlib.suppress(ClientGoneError):  # nobody is left to be told
            await self.service.transcribe(Request(scope, receive), send, translate=self.translate)


@contextlib.contextmanager
def _watch_client(receive: Receive) -> Iterator[Future[None]]:
    """Gives a future that is done once the client disconnects, or the context ends.

    Worker threads can wait for it. The body of the request must have been read.
    """
    gone: Future[None] = Future()

    async def watch() -> None:
        while (await receive())["type"] != "http.disconnect":
            pass
        gone.set_result(None)

    watcher = asyncio.create_task(watch())
    try:
        yield gone
    finally:
        watcher.cancel()
        if not gone.done():
            gone.set_result(None)


async def _answer_error(request: Request, error: Exception) -> Response:
    """Answers any error in OpenAI's shape. Starlette passes an unexpected one on to the log."""
    if isinstance(error, HTTPException):  # of the router
        error = ApiError(
            error.status_code,
            f"there is no route {request.method} {request.scope['path']!r:.80}; POST to "
            "/v1/audio/transcriptions or /v1/audio/translations, or GET /v1/models or /health.",
        )
    elif not isinstance(error, ApiError):
        error = internal_error()
    return responses.render_error(error)
