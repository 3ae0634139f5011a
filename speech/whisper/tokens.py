"""Whisper's vocabulary: its special tokens, and the words that text tokens make."""

import re
import unicodedata
from collections.abc import Sequence

import numpy as np

from ..hub.whisper_files import Checkpoint
from ..transcript import is_unspaced
from . import _generation, _languages


class Tokens:
    """The tokens of one checkpoint."""

    def __init__(self, checkpoint: Checkpoint):
        self.tokenizer = checkpoint.load_tokenizer()
        config = checkpoint.read_json("config.json")
        settings = config | checkpoint.read_json("generation_config.json")
        self.size = config["vocab_size"]
        names = "endoftext", "startoftranscript", "translate", "transcribe", "notimestamps"
        found = [self.tokenizer.token_to_id(f"<|{name}|>") or 0 for name in names]
        if not all(found) or found[-1] >= self.size:
            raise ValueError(
                f"{checkpoint.name}: its tokenizer is not that of this model; save both anew."
            )
        self.end, self.start, self._translate, self._transcribe, self._no_timestamps = found
        self._spelled = {self.end: "\n"}
        self.no_speech = self._no_timestamps - 1
        is_multilingual = settings.get("is_multilingual", self.size > 51_864)
        between = range(self.start + 1, self._translate) if is_multilingual else ()
        self.languages = {str(self.tokenizer.id_to_token(x))[2:-2]: x for x in between}
        self._name = checkpoint.name
        self._generation = _generation.read(checkpoint, self.languages, self._translate)
        self.translates = self._generation.translates
        layers, heads = config["decoder_layers"], config["decoder_attention_heads"]
        upper = [(layer, head) for layer in range(layers // 2, layers) for head in range(heads)]
        named = (
            settings.get("alignment_heads") or upper
        )  # distilled models may name their teacher's
        self.alignment_heads = named if all(x < layers and y < heads for x, y in named) else upper

    @property
    def language(self) -> str | None:
        """The code of the language that the checkpoint names; None if it is to be detected."""
        if not self.languages:
            return "en"
        named = self._generation.language
        if named is not None and named not in self.languages:
            raise ValueError(
                f"{self._name}: `language` of generation_config.json is {named!r:.40}, which this "
                "model does not know; correct it there, or name the language by the option."
            )
        return named

    def find_language(self, written: str) -> str:
        """The code of a language such as ``pt-BR`` or ``Italian``; ValueError if unknown."""
        known = [*self.languages] or ["en"]
        if (code := _languages.find_code(written)) not in known:
            remedy = "." if self.languages else "; take a model without `.en`."
            raise ValueError(
                f"{self._name} knows the language(s) {' '.join(sorted(known))}, not "
                f"{written!r:.40}{remedy}"
            )
        return code

    def prefix(self, language: str, *, translate: bool = False) -> list[int]:
        """The tokens before a text without timestamps."""
        task = self._translate if translate else self._transcribe
        middle = [self.languages[language], task] if self.languages else []
        return [self.start, *middle, self._no_timestamps]

    def penalties(self, *, is_first: bool = False) -> np.ndarray:
        """``[vocabulary]``, minus infinity for tokens that a text must not have, or begin with."""
        suppressed = self._generation.suppressed
        if is_first:
            suppressed = suppressed + self._generation.suppressed_first
        penalties = np.zeros(self.size, np.float32)
        penalties[[token for token in suppressed if 0 <= token < self.size]] = -np.inf
        penalties[self.end + 1 :] = -np.inf  # special tokens and timestamps
        return penalties

    def encode(self, text: str) -> list[int]:
        """The tokens of a text; what looks like a special token stays text."""
        self.tokenizer.encode_special_tokens = True
        return self.tokenizer.encode(text, add_special_tokens=False).ids

    def decode(self, tokens: Sequence[int]) -> str:
        """Their text."""
        return self.tokenizer.decode(list(tokens))

    def spell(self, token: int) -> str:
        """The text of one token; a line break for the end."""
        if token not in self._spelled:
            self._spelled[token] = self.decode([token])
        return self._spelled[token]

    def split_words(self, tokens: Sequence[int]) -> list[tuple[str, int, int, int]]:
        """Each word's text, its first token, the first of its punctuation, and the next one."""
        words, first = [], 0
        for end in range(1, len(tokens) + 1):
            text = self.decode(tokens[first:end])
            if text.endswith("\ufffd") and end < min(len(tokens), first + 8):  # part of a character
                continue
            text = re.sub(r"\s+", " ", text.replace("\ufffd", ""))
            is_spoken = any(unicodedata.category(x)[0] in "LN" for x in text)
            before, start, spoken, _ = words[-1] if words else ("", first, first, first)
            opens = is_spoken and is_unspaced(text[0]) and is_unspaced(before[-1:])
            if not words or opens or text.startswith(" ") or before.endswith(" "):
                words.append((text, first, end, end))
            else:
                words[-1] = before + text, start, end if is_spoken else spoken, end
            first = end
        return [(text.strip(), *places) for text, *places in words if text.strip()]
