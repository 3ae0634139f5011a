"""Texts as the inputs of a network: tokens, in batches of few shapes."""

import dataclasses
import functools
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from ..core.guards import extras

if TYPE_CHECKING:
    import tokenizers

Batch = dict[str, np.ndarray]
Text = str | tuple[str, str]  # a pair is a query and a passage

MASK = "attention_mask"
# The inputs of transformers' encoders, by the field of a tokenizer's encoding that fills them.
FIELDS = {"input_ids": "ids", MASK: "attention_mask", "token_type_ids": "type_ids"}
_SHORTEST = 8  # of the lengths that texts are padded to
_TOKENS = 256  # of a batch; the products of a CPU gain nothing from more


@dataclasses.dataclass(frozen=True)
class TextReader:
    """How a model takes texts."""

    tokenizer: str = dataclasses.field(repr=False)  # the content of tokenizer.json
    max_length: int  # in tokens; the rest of a longer text is left out
    pad_id: int
    names: Sequence[str]  # of the network's inputs
    prompt: str = ""  # stands before each text, or before the first of a pair
    lowercases: bool = False  # the prompt too
    truncation_side: Literal["left", "right"] = "right"  # at which a long text loses tokens

    def cut_at(self, length: int) -> "TextReader":
        """Makes a reader that keeps at most `length` tokens of a text."""
        return dataclasses.replace(self, max_length=length)

    def encode(self, texts: Sequence[Any]) -> list["tokenizers.Encoding"]:
        """Returns the tokens of texts, or of pairs of texts."""
        for text in texts:
            is_pair = isinstance(text, tuple | list) and len(text) == 2
            if not all(isinstance(x, str) for x in (text if is_pair else [text])):
                raise TypeError(
                    f"each input must be a string or a pair of strings, got {text!r:.60}."
                )
        return self._tokenizer.encode_batch([self._prepare(text) for text in texts])

    def stack(self, encodings: Sequence["tokenizers.Encoding"], rows: int, length: int) -> Batch:
        """Pads texts to arrays [rows, length]; spare rows repeat the last text."""
        batch = {name: np.zeros((rows, length), np.int32) for name in self.names}
        batch["input_ids"][:] = self.pad_id
        for row in range(rows):
            encoding = encodings[min(row, len(encodings) - 1)]
            for name, array in batch.items():
                array[row, : len(encoding)] = getattr(encoding, FIELDS[name])
        return batch

    def batches(self, texts: Sequence[Any]) -> Iterator[tuple[list[int], Batch]]:
        """Yields the positions of some texts, and their batch; similar lengths share one."""
        encodings = self.encode(texts)
        lengths = [self._padded_length(len(encoding)) for encoding in encodings]
        if 0 in lengths:  # without a mask, and without a token that begins every text
            raise ValueError(
                f"the text at index {lengths.index(0)} has no tokens after tokenization. Remove it "
                "from the inputs."
            )
        order = sorted(range(len(texts)), key=lambda i: -lengths[i])
        start = 0
        while start < len(order):
            length = lengths[order[start]]
            rows = max(_TOKENS // length, 1)
            chosen = order[start : start + rows]  # Shorter texts fill the spare rows.
            if MASK not in self.names:
                chosen = [i for i in chosen if lengths[i] == length]
            # Each length has two shapes. A text by itself costs twice its share of a full batch.
            if 2 * len(chosen) <= rows:
                chosen, rows = chosen[:1], 1
            start += len(chosen)
            yield chosen, self.stack([encodings[i] for i in chosen], rows, length)

    def _prepare(self, text: Any) -> Text:
        first, *second = [text] if isinstance(text, str) else text
        parts = [x.lower() if self.lowercases else x for x in (self.prompt + first, *second)]
        return (parts[0], parts[1]) if second else parts[0]

    @functools.cached_property
    def _tokenizer(self) -> "tokenizers.Tokenizer":
        with extras.needed("pretrained"):
            import tokenizers  # late, since networks of arrays load without it

        tokenizer = tokenizers.Tokenizer.from_str(self.tokenizer)
        tokenizer.no_padding()
        tokenizer.enable_truncation(self.max_length, direction=self.truncation_side)
        return tokenizer

    def _padded_length(self, length: int) -> int:
        """Rounds up to 8, 12, 16, 24, 32, ...; without a mask, padding would change the result."""
        if MASK not in self.names:
            return length
        power = max(_SHORTEST, 1 << (length - 1).bit_length())
        between = 3 * power // 4
        return min(between if length <= between and power > _SHORTEST else power, self.max_length)
