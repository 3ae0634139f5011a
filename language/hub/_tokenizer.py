"""The tokenizer that comes with a pretrained network, with the words of a text as spans need them.

As everywhere in `language`, "[SEP]" parts the two texts of a pair.
"""

import bisect
import copy
import re
from collections.abc import Sequence
from typing import Any, Self

import numpy as np

from ...core.guards import extras
from ...core.models.model_files import ModelFiles
from ..texts.tokens import BERT_WORDS, SURROGATE, Encoded

with extras.needed("language"):
    import tokenizers
    from tokenizers.implementations.bert_wordpiece import BertWordPieceTokenizer
    from tokenizers.implementations.byte_level_bpe import ByteLevelBPETokenizer
    from tokenizers.processors import RobertaProcessing

RECORD = "training_texts.json"  # in the folder of a model that gossamer has fine-tuned
_PAIR = re.compile(r" ?(\[SEP\]) ?")
_TOGETHER = 4096  # texts whose offsets and pieces are in memory at once


class PretrainedTokenizer:
    """Encodes texts and pairs as transformers does, truncated to `max_length` tokens."""

    def __init__(self, files: ModelFiles, num_positions: int):
        """Loads a model's tokenizer; `num_positions` is the longest input its network takes."""
        settings, self._num_positions = files.read_json("tokenizer_config.json"), num_positions
        self.max_length = int(min(num_positions, settings.get("model_max_length") or num_positions))
        self._tokenizer = files.read_tokenizer() or _from_vocabulary(files, settings)
        if isinstance(
            normalizer := self._tokenizer.normalizer, tokenizers.normalizers.BertNormalizer
        ):
            normalizer.lowercase = settings.get("do_lower_case", normalizer.lowercase)
        self._tokenizer.no_padding()
        self.truncation_side = _read_side(files, settings, self._tokenizer)
        self._tokenizer.enable_truncation(self.max_length, direction=self.truncation_side)
        self.size = self._tokenizer.get_vocab_size()
        masks = [self._tokenizer.token_to_id(name) for name in ("[MASK]", "<mask>")]
        # An empty pair encodes to the special tokens alone, which reveals their ids.
        pair = self._tokenizer.encode("", "")
        if masks == [None, None] or len(pair.ids) < 3:
            raise files.lacks("tokenizer with the special tokens of BERT or RoBERTa", "tokenizer")
        self.mask_id: int = next(mask for mask in masks if mask is not None)
        self.start_id, self.end_id = pair.ids[:2]
        self._second_segment = max(pair.type_ids)  # 1 in BERT, 0 in RoBERTa

    def cut_to(self, max_length: int, side: str | None = None) -> Self:
        """Returns a copy that truncates to `max_length` tokens, at its own side or at `side`."""
        if not 8 <= max_length <= self._num_positions:
            raise ValueError(
                f"`max_length` must be from 8 to {self._num_positions}, got {max_length}."
            )
        other = copy.deepcopy(self)
        other.max_length = max_length
        other.truncation_side = side or self.truncation_side
        other._tokenizer.enable_truncation(max_length, direction=other.truncation_side)
        return other

    def encode(self, text: str) -> Encoded:
        """Returns the tokens of a text, each with its characters and its word."""
        (encoding,), separator = self._tokenizer.encode_batch([_split(text)]), _PAIR.search(text)
        word_starts = [match.start() for match in BERT_WORDS.finditer(text)]
        offsets = [(0, 0)] * len(encoding.ids)
        # `part` is 0 or 1 for the tokens of the two texts of a pair, and None for special ones.
        for place, (part, (start, end)) in enumerate(
            zip(encoding.sequence_ids, encoding.offsets, strict=True)
        ):
            if separator and part is None and 0 < place < len(offsets) - 1:
                offsets[place] = separator.span(1)
            elif part is not None:
                # Offsets in the second text count from its own start.
                start, end = (
                    x + (separator.end() if separator and part else 0) for x in (start, end)
                )
                # Some tokenizers count the blank before a word as part of its token.
                offsets[place] = end - len(text[start:end].lstrip()), end
        # The word in which each token starts; -1 for tokens without characters.
        words = [
            bisect.bisect(word_starts, start) - 1 if start < end else -1 for start, end in offsets
        ]
        return Encoded(np.array(encoding.ids, np.int32), offsets, words)

    def encode_ids(self, texts: Sequence[str]) -> list[np.ndarray]:
        """Returns the ids alone of many texts, without padding."""
        ids = []
        for start in range(0, len(texts), _TOGETHER):
            encodings = self._tokenizer.encode_batch(
                [*map(_split, texts[start : start + _TOGETHER])]
            )
            ids += [np.array(encoding.ids, np.int32) for encoding in encodings]
        return ids

    def segments(self, ids: np.ndarray) -> np.ndarray:
        """Returns the segment id of each token of a text: 0, but 1 in BERT after a [SEP]."""
        return self._second_segment * (np.arange(len(ids)) > np.argmax(ids == self.end_id))

    def is_special(self, ids: np.ndarray) -> np.ndarray:
        """Tells which tokens begin, part or end a text."""
        return (ids == self.start_id) | (ids == self.end_id)


def _read_side(files: ModelFiles, settings: dict[str, Any], tokenizer: tokenizers.Tokenizer) -> str:
    """Reads at which end a long text loses tokens, "left" or "right"."""
    try:
        record = files.read_json(RECORD) if files.commit is None else {}
    except ValueError:  # A model with a damaged record works, given its training texts.
        record = {}
    if record and "truncation_side" not in record:
        return "right"  # as releases up to 0.5.0 trained it, whatever its files say
    # As in transformers, the settings overrule tokenizer.json.
    side = settings.get("truncation_side") or (tokenizer.truncation or {}).get("direction", "right")
    if side not in ("left", "right"):
        raise ValueError(
            f'{files.name}: set `truncation_side` of tokenizer_config.json to "left" or "right".'
        )
    return side


def _split(text: str) -> str | tuple[str, str]:
    """Splits a pair into its two texts; bytes that were no UTF-8 become replacement characters."""
    first, *second = _PAIR.split(SURROGATE.sub("\ufffd", text), maxsplit=1)
    return (first, second[-1]) if second else first


def _from_vocabulary(files: ModelFiles, settings: dict[str, Any]) -> tokenizers.Tokenizer:
    """Builds a tokenizer without tokenizer.json: from vocab.txt, or vocab.json and merges.txt."""
    try:
        if pieces := files.find("vocab.txt"):
            tokenizer = BertWordPieceTokenizer.from_file(
                str(pieces),
                lowercase=settings.get("do_lower_case", True),
                strip_accents=settings.get("strip_accents"),
                handle_chinese_chars=settings.get("tokenize_chinese_chars", True),
            )
        elif (merges := files.find("merges.txt")) and (pieces := files.find("vocab.json")):
            space = settings.get("add_prefix_space", False)
            tokenizer = ByteLevelBPETokenizer.from_file(
                str(pieces), str(merges), add_prefix_space=space
            )
            tokenizer.add_special_tokens(["<s>", "</s>", "<pad>", "<unk>", "<mask>"])
            start, end = ((name, tokenizer.get_vocab()[name]) for name in ("<s>", "</s>"))
            tokenizer.post_processor = RobertaProcessing(end, start, add_prefix_space=space)
        else:
            raise FileNotFoundError
    except ValueError:  # of the hub
        raise
    except Exception:  # the library has no class of its own
        raise files.lacks("tokenizer.json", "tokenizer") from None
    new_ids = range(tokenizer.get_vocab_size(), 2**31)
    added = files.read_json("added_tokens.json")
    tokenizer.add_tokens(
        [name for name in sorted(added, key=added.__getitem__) if added[name] in new_ids]
    )
    return tokenizers.Tokenizer.from_str(tokenizer.to_str())
