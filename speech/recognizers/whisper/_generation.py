"""What a checkpoint says about decoding, read as `generate` of transformers 4 and 5 reads it.

1. generation_config.json counts; config.json only where there is no such file.
2. `language` and `task` come first. If either is set, `forced_decoder_ids` are ignored.
3. Else the forced ids name both: those of generation_config.json, else those of config.json.

Unlike transformers, we detect the language if only config.json forces English. OpenAI's own file
does so, and fine-tuned models of other languages often keep it unawares.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from ...hub.whisper_files import Checkpoint
from ...languages import find_code


class Generation(NamedTuple):
    """The decoding settings of one checkpoint."""

    language: str | None  # the code that it names, which need not exist; None to detect it
    translates: bool  # into English
    suppressed: list[int]  # tokens that a text never has
    suppressed_first: list[int]  # tokens that it does not begin with


def read(checkpoint: Checkpoint, languages: Mapping[str, int], translate_token: int) -> Generation:
    """Reads the settings, given the token of each language's code; English models have none."""
    config = checkpoint.read_json("config.json")
    settings = checkpoint.read_json("generation_config.json") or config
    suppressed = settings.get("suppress_tokens") or [], settings.get("begin_suppress_tokens") or []
    if not languages:
        return Generation(None, False, *suppressed)

    language, task = settings.get("language"), settings.get("task")
    if task not in (None, "transcribe", "translate"):
        raise ValueError(
            f"{checkpoint.name}: `task` of generation_config.json must be transcribe or translate, "
            f"got {task!r:.40}."
        )
    if language is not None or task is not None:
        return Generation(_read_language(language), task == "translate", *suppressed)

    pairs = settings.get("forced_decoder_ids") or config.get("forced_decoder_ids") or ()
    forced = {token for _position, token in pairs}
    code = next((code for code, token in languages.items() if token in forced), None)
    if code == "en" and pairs == config.get("forced_decoder_ids"):
        code = None
    return Generation(code, translate_token in forced, *suppressed)


def _read_language(written: Any) -> str | None:
    """Returns the code of a setting `language`; a list has one for each recording of a batch."""
    if isinstance(written, list):
        codes = set(map(_read_language, written))
        return codes.pop() if len(codes) == 1 else None
    return None if written is None else find_code(str(written))
