"""The names by which requests may ask for the server's one model."""

import dataclasses

from ...core.models import hub_names
from .errors import ApiError

# `AudioModel` of the package `openai`, which calls all but the first deprecated.
OPENAI_MODELS = (
    "gpt-transcribe",
    "whisper-1",
    "gpt-4o-transcribe",
    "gpt-4o-mini-transcribe",
    "gpt-4o-mini-transcribe-2025-12-15",
    "gpt-4o-transcribe-diarize",
)


@dataclasses.dataclass(frozen=True)
class ModelNames:
    """The names of a model. A name in a request is only ever compared, never opened."""

    own: str  # with which the server was started
    takes_any: bool = False  # whether every name means it, and a request needs none

    def list_all(self) -> list[str]:
        """Lists its own name, the short and the full form of that, and OpenAI's names."""
        names = [self.own]
        repository = self.own.partition("@")[0]  # without a revision
        for short_name, full_name in hub_names.SHORT_NAMES.items():
            if repository in (short_name, full_name):
                names += [short_name, full_name]
        return list(dict.fromkeys([*names, *OPENAI_MODELS]))

    def check(self, name: str | None) -> None:
        """Raises `ApiError` if a name is missing, or means another model."""
        if self.takes_any or name in self.list_all():
            return
        remedy = f"name {self.own} or {OPENAI_MODELS[0]}, or start the server with `--any-model`"
        if name is None:
            raise ApiError(400, f"`model` is missing; {remedy}.", param="model")
        raise ApiError(
            404,
            f"this server has no model {name!r:.80}; {remedy}.",
            param="model",
            code="model_not_found",
        )
