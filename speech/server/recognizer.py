"""A recognizer that many requests use at once, each through a pipeline of its own."""

import dataclasses
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Protocol

import numpy as np

from .. import languages
from ..audio.files import reading
from ..decoding import biasing
from ..pipeline.engine import Engine
from ..pipeline.formats import Recording
from ..pipeline.pipeline import Pipeline, Source
from . import notices
from .batching import Batcher
from .errors import ApiError

_EXAMPLE = Path(__file__).parents[1] / "prompts/agent-pass.flac"
# Far above any name or term. A bias keeps every prefix of a hotword, in memory that grows with the
# square of its length.
_MAX_KEYWORD_CHARACTERS = 200


@dataclasses.dataclass(frozen=True)
class Task:
    """What a request asks of the recognizer."""

    language: str | None = None  # as the client wrote it
    prompt: str | None = None
    translate: bool = False
    languages: tuple[str, ...] = ()  # to which detection is limited, as the client wrote them
    keywords: tuple[str, ...] = ()  # hotwords


class Recognizer(Protocol):
    """What the routes need of a recognizer. It is called from several threads at once."""

    sample_rate: int

    def transcribe(
        self, tracks: list[Iterator[np.ndarray]], task: Task, gone: Future[None]
    ) -> Recording:
        """Starts on the blocks of each track; `gone` is done once the client has left."""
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
        recording = self.transcribe([reading.stream(_EXAMPLE, self.sample_rate)], Task(), Future())
        for results in recording.channels:
            list(results)

    def transcribe(
        self, tracks: list[Iterator[np.ndarray]], task: Task, gone: Future[None]
    ) -> Recording:
        """Starts on each track's blocks ``[samples, channels]``; reading results decodes them.

        A hint that the engine cannot take is no error, since many programs always send theirs; it
        is told to `notices`. Reading the results raises `ClientGoneError` once `gone` is done.

        Raises:
            ApiError: if the engine cannot translate, there is no such language, or a keyword is
                unusable.
        """
        if task.translate and not self._engine.translates:
            raise ApiError(
                400,
                "this model does not translate; ask /v1/audio/transcriptions, or start the server "
                "with whisper-small or its like.",
                param="model",
            )
        engine = dataclasses.replace(
            self._engine,
            transcribe=lambda pieces, _nbest: self._batcher.transcribe(pieces, gone),
            batch_size=self._engine.turn_size or self._engine.batch_size,
        )
        if task.prompt and not engine.takes_prompt:
            notices.tell("`prompt` has no effect: only Whisper takes one.")
        allowed = [self._find_language(written, "languages") for written in task.languages]
        pipeline = Pipeline(
            engine,
            vad=self._vad,
            language=self._find_language(task.language, "language"),
            prompt=task.prompt if engine.takes_prompt else None,
            translate=task.translate,
            languages=[code for code in allowed if code is not None],
            bias=self._make_bias(task.keywords),
        )
        (recording,) = pipeline.read_all([Source(Path("file"), "file", lambda: tracks)], None)
        return recording

    def close(self) -> None:
        """Ends the thread of the engine."""
        self._batcher.close()

    def _find_language(self, written: str | None, field: str) -> str | None:
        """Finds the code of a language that a field names; None if the engine cannot be told it."""
        if written is None:
            return None
        if self._engine.find_language is None:
            notices.tell(
                f"`{field}` has no effect: this model has only one language, or finds it itself."
            )
            return None
        try:
            return self._engine.find_language(written)
        except ValueError:
            code = languages.find_code(written)
            if code in languages.NAMES:  # it exists, but the model knows only others
                notices.tell(f"`{field}` names {code}, which this model does not know.")
                return None
            raise ApiError(
                400,
                f"`{field}` must be a code of ISO 639-1, such as en or de, got {written!r:.40}.",
                param=field,
            ) from None

    def _make_bias(self, keywords: Sequence[str]) -> biasing.Bias | None:
        """Makes hotwords of a request's keywords; None if there are none that the engine takes."""
        spoken = [keyword for keyword in keywords if biasing.fold(keyword).strip()]
        if not spoken:
            return None
        if not self._engine.takes_words:
            notices.tell(
                "`keywords` has no effect: this model takes hotwords only as the server starts, "
                "by `--words`."
            )
            return None
        for keyword in spoken:
            # Folding spells out ligatures, which can make a text many times as long.
            if max(len(keyword), len(biasing.fold(keyword))) > _MAX_KEYWORD_CHARACTERS:
                raise ApiError(
                    400,
                    f"`keywords` must have at most {_MAX_KEYWORD_CHARACTERS} characters each, got "
                    f"{keyword!r:.40}...; send the field once for each name or term.",
                    param="keywords",
                )
        try:
            return biasing.Bias(biasing.read_words(spoken))
        except ValueError as error:
            raise ApiError(400, f"`keywords`: {error}", param="keywords") from None
