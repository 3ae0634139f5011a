"""A recognizer that many requests use at once, each through a pipeline of its own."""

import dataclasses
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Protocol

import numpy as np

from .. import languages
from ..audio import reading
from ..pipeline.engine import Engine
from ..pipeline.formats import Recording
from ..pipeline.pipeline import Pipeline, Source
from .batching import Batcher
from .errors import ApiError

_EXAMPLE = Path(__file__).parents[1] / "prompts/agent-pass.flac"


@dataclasses.dataclass(frozen=True)
class Task:
    """What a request asks of the recognizer."""

    language: str | None = None  # as the client wrote it
    prompt: str | None = None
    translate: bool = False


class Recognizer(Protocol):
    """What the routes need of a recognizer. It is called from several threads at once."""

    sample_rate: int

    def transcribe(self, blocks: Iterator[np.ndarray], task: Task, gone: Future[None]) -> Recording:
        """Starts on blocks ``[samples, channels]``; `gone` is done once the client has left."""
        ...


class SharedEngine:
    """An engine as a `Recognizer`, whose requests share batches; `close` ends its thread.

    Args:
        engine: of any family.
        vad: whether a voice activity detector decides what is decoded.
    """

    def __init__(self, engine: Engine, *, vad: bool = True):
        self.sample_rate = engine.sample_rate
        self._engine, self._vad, self._batcher = engine, vad, Batcher(engine)

    def warm_up(self) -> None:
        """Compiles all programs, and loads what the first request would otherwise wait for."""
        self._engine.prepare()
        self._engine.compile_all()
        recording = self.transcribe(reading.stream(_EXAMPLE, self.sample_rate), Task(), Future())
        for results in recording.channels:
            list(results)

    def transcribe(self, blocks: Iterator[np.ndarray], task: Task, gone: Future[None]) -> Recording:
        """Starts on blocks ``[samples, channels]``, which are decoded as the results are read.

        A language or a prompt that the engine cannot take is ignored: many programs send them
        always. Reading the results raises `ClientGoneError` once `gone` is done.

        Raises:
            ApiError: if the engine cannot translate, or there is no such language.
        """
        if task.translate and not self._engine.translates:
            raise ApiError(
                400,
                "this model does not translate; ask /v1/audio/transcriptions, or start the server "
                "with whisper-small or its like.",
                param="model",
            )
        engine = dataclasses.replace(
            self._engine, transcribe=lambda pieces, _nbest: self._batcher.transcribe(pieces, gone)
        )
        pipeline = Pipeline(
            engine,
            vad=self._vad,
            language=self._find_language(task.language),
            prompt=task.prompt if engine.takes_prompt else None,
            translate=task.translate,
        )
        (recording,) = pipeline.read_all([Source(Path("file"), "file", blocks)], None)
        return recording

    def close(self) -> None:
        """Ends the thread of the engine."""
        self._batcher.close()

    def _find_language(self, written: str | None) -> str | None:
        """The code of a requested language; None if the engine cannot be told it."""
        if written is None or self._engine.find_language is None:
            return None
        try:
            return self._engine.find_language(written)
        except ValueError:
            if written in languages.NAMES:  # it exists, but the model knows only others
                return None
            raise ApiError(
                400,
                f"`language` must be a code of ISO 639-1, such as en or de, got {written!r:.40}.",
                param="language",
            ) from None
