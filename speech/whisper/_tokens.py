"""Whisper's vocabulary: its special tokens, and the words that text tokens make."""

import re
import unicodedata
from collections.abc import Sequence

import numpy as np

from ..hub.whisper_files import Checkpoint
from ..transcript import _is_unspaced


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
        # A model that was fine-tuned for one language names it, by its code or its token.
        forced = (
            [x for _, x in settings.get("forced_decoder_ids") or ()]
            if "language" in settings
            else []
        )
        code = str(settings.get("language")).strip("<|>")
        self.language = next(
            (k for k, x in self.languages.items() if k == code or x in forced), None
        )
        self._suppressed = [x for x in settings.get("suppress_tokens") or () if 0 <= x < self.end]
        layers, heads = config["decoder_layers"], config["decoder_attention_heads"]
        upper = [(layer, head) for layer in range(layers // 2, layers) for head in range(heads)]
        named = (
            settings.get("alignment_heads") or upper
        )  # distilled models may name their teacher's
        self.alignment_heads = named if all(x < layers and y < heads for x, y in named) else upper

    def prefix(self, language: str, *, translate: bool = False) -> list[int]:
        """The tokens before a text without timestamps."""
        task = self._translate if translate else self._transcribe
        middle = [self.languages[language], task] if self.languages else []
        return [self.start, *middle, self._no_timestamps]

    def penalties(self) -> np.ndarray:
        """``[vocabulary]``, minus infinity for tokens that a transcript must not have."""
        penalties = np.zeros(self.size, np.float32)
        penalties[self._suppressed] = penalties[self.end + 1 :] = -np.inf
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
            opens = is_spoken and _is_unspaced(text[0]) and _is_unspaced(before[-1:])
            if not words or opens or text.startswith(" ") or before.endswith(" "):
                words.append((text, first, end, end))
            else:
                words[-1] = before + text, start, end if is_spoken else spoken, end
            first = end
        return [(text.strip(), *places) for text, *places in words if text.strip()]
