"""Whisper's vocabulary: its special tokens, and the words that text tokens make."""

import itertools
import re
import unicodedata
from collections.abc import Sequence

import numpy as np

from ...hub.whisper_files import Checkpoint
from ...languages import find_code
from ...transcript import is_unspaced
from . import _generation

_ENGLISH_VOCABULARY = 51_864  # tokens of the `.en` models; multilingual ones have more
_MAX_CHARACTER_TOKENS = 8  # bytes that are no character after this many tokens are dropped
_MAX_PROMPT_TOKENS = 223  # half of Whisper's positions, as in its training

TokenSpan = tuple[str, int, int, int]  # see `WhisperTokens.split_words`


class WhisperTokens:
    """The vocabulary of one checkpoint, and its settings that name tokens.

    The ids run: text, end, start, languages, tasks and other special tokens, timestamps.

    Attributes:
        size: number of tokens.
        start: id of the token that begins the prefix of every text.
        end: id of the token that ends a text.
        no_speech: id of the token that follows `start` if the audio has no speech.
        languages: the id of each language by its code; empty for an English-only model.
        translates: whether the checkpoint's own task is translation into English.
        alignment_heads: layer and index of the decoder's heads whose attention gives word times.
    """

    def __init__(self, checkpoint: Checkpoint):
        self.tokenizer, self._name = checkpoint.load_tokenizer(), checkpoint.name
        config = checkpoint.read_json("config.json")
        settings = config | checkpoint.read_json("generation_config.json")
        self.size = config["vocab_size"]

        names = "endoftext", "startoftranscript", "translate", "transcribe", "notimestamps"
        special = [self.tokenizer.token_to_id(f"<|{name}|>") or 0 for name in names]
        if not all(special) or special[-1] >= self.size:
            raise ValueError(
                f"{checkpoint.name}: its tokenizer is not that of this model; save both anew."
            )
        self.end, self.start, self._translate, self._transcribe, self._no_timestamps = special
        self.no_speech = self._no_timestamps - 1  # by position, since its name differs by version
        self._previous = self.tokenizer.token_to_id("<|startofprev|>")
        self._spelled = {self.end: "\n"}

        self.languages: dict[str, int] = {}
        if settings.get("is_multilingual", self.size > _ENGLISH_VOCABULARY):
            for token in range(self.start + 1, self._translate):
                self.languages[str(self.tokenizer.id_to_token(token)).strip("<|>")] = token
        self._generation = _generation.read(checkpoint, self.languages, self._translate)
        self.translates = self._generation.translates

        # A distilled model may list its teacher's heads. Without a usable list, all heads of the
        # upper half of the layers are taken.
        layers, heads = config["decoder_layers"], config["decoder_attention_heads"]
        listed = settings.get("alignment_heads")
        if listed and all(layer < layers and head < heads for layer, head in listed):
            self.alignment_heads = listed
        else:
            self.alignment_heads = list(itertools.product(range(layers // 2, layers), range(heads)))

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
        """Finds the code of a language such as ``pt-BR`` or ``Italian``; ValueError if unknown."""
        known = [*self.languages] or ["en"]
        if (code := find_code(written)) not in known:
            remedy = "." if self.languages else "; take a model without `.en`."
            raise ValueError(
                f"{self._name} knows the language(s) {' '.join(sorted(known))}, not "
                f"{written!r:.40}{remedy}"
            )
        return code

    @property
    def takes_prompt(self) -> bool:
        """Whether the vocabulary has the token that begins a prompt."""
        return self._previous is not None

    def prefix(self, language: str, *, translate: bool = False, prompt: str = "") -> list[int]:
        """Returns the tokens that ask for a text: start, language, task, and "no timestamps".

        A `prompt` stands before them as the text of the previous window; of a long one, its end.
        """
        task = self._translate if translate else self._transcribe
        language_and_task = [self.languages[language], task] if self.languages else []
        before = []
        if prompt.strip() and self._previous is not None:
            before = [self._previous, *self.encode(f" {prompt.strip()}")[-_MAX_PROMPT_TOKENS:]]
        return [*before, self.start, *language_and_task, self._no_timestamps]

    def penalties(self, *, is_first: bool = False) -> np.ndarray:
        """Returns what is added to the logits, ``[vocabulary]``: -inf for forbidden tokens.

        Args:
            is_first: whether it is for the first token of a text, where more are forbidden.
        """
        suppressed = self._generation.suppressed
        if is_first:
            suppressed = suppressed + self._generation.suppressed_first
        penalties = np.zeros(self.size, np.float32)
        penalties[[token for token in suppressed if 0 <= token < self.size]] = -np.inf
        penalties[self.end + 1 :] = -np.inf  # special tokens and timestamps
        return penalties

    def encode(self, text: str) -> list[int]:
        """Returns the tokens of a text; what looks like a special token stays text."""
        self.tokenizer.encode_special_tokens = True
        return self.tokenizer.encode(text, add_special_tokens=False).ids

    def decode(self, tokens: Sequence[int]) -> str:
        """Returns the text of some tokens."""
        return self.tokenizer.decode(list(tokens))

    def spell(self, token: int) -> str:
        """Returns the text of one token; the end token gives a line break, as `Bias` expects."""
        if token not in self._spelled:
            self._spelled[token] = self.decode([token])
        return self._spelled[token]

    def split_words(self, tokens: Sequence[int]) -> list[TokenSpan]:
        """Groups tokens into words; punctuation stays with the word before it.

        In scripts without spaces, each token that spells whole characters is a word.

        Returns:
            For each word its text and three indices of `tokens`: where it begins, where its
            trailing punctuation begins, and where it ends.
        """
        words, first = [], 0
        for end in range(1, len(tokens) + 1):
            text = self.decode(tokens[first:end])
            # Tokens are bytes, and may end within a character. Then the next ones complete it.
            if text.endswith("\ufffd") and end < min(len(tokens), first + _MAX_CHARACTER_TOKENS):
                continue
            text = re.sub(r"\s+", " ", text.replace("\ufffd", ""))
            is_spoken = any(unicodedata.category(character)[0] in "LN" for character in text)
            previous, start, spoken_end, _ = words[-1] if words else ("", first, first, first)
            after_space = text.startswith(" ") or previous.endswith(" ")
            needs_no_space = is_spoken and is_unspaced(text[0]) and is_unspaced(previous[-1:])
            if not words or after_space or needs_no_space:
                words.append((text, first, end, end))
            else:
                words[-1] = previous + text, start, end if is_spoken else spoken_end, end
            first = end
        return [(text.strip(), *indices) for text, *indices in words if text.strip()]
