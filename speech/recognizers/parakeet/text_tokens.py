"""Parakeet's vocabulary as `written_corpus` takes it."""

from ...languages import find_code
from .checkpoint import ParakeetTokens


class TextTokens:
    """The ids of a checkpoint. Parakeet is never told the language, which only serves scoring."""

    def __init__(self, tokens: ParakeetTokens):
        self._tokens = tokens
        self.end, self.language = tokens.blank, "en"
        self.languages: dict[str, int] = {}

    def encode(self, text: str) -> list[int]:
        """Returns the ids of a text, whose first word the tokenizer gives its space by itself."""
        labels = self._tokens.encode(text.strip())
        return ((labels + self._tokens.blank) % len(self._tokens)).tolist()

    def find_language(self, written: str) -> str:
        """Finds the code of a language such as ``pt-BR`` or ``Italian``."""
        return find_code(written)
