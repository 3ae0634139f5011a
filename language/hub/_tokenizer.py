"""The tokenizer that comes with a pretrained network, with the words of a text as spans need them.

As everywhere in `language`, "[SEP]" parts the two texts of a pair.
"""

import bisect
import copy
import re
from collections.abc import Sequence
from typing import Any, Self

import numpy as np
import tokenizers
from tokenizers.implementations.bert_wordpiece import BertWordPieceTokenizer
from tokenizers.implementations.byte_level_bpe import ByteLevelBPETokenizer
from tokenizers.processors import RobertaProcessing

from ...core.models.model_files import ModelFiles
from ..texts.tokens import _SURROGATE, _WITH_PIECES, Encoded

_PAIR = re.compile(r" ?(\[SEP\]) ?")
_TOGETHER = 4096  # texts whose offsets and pieces are in memory at once


class PretrainedTokenizer:
    """Encodes texts and pairs as transformers does, truncated to `max_length` tokens."""

    def __init__(self, files: ModelFiles, most: int):
        settings, self._most = files.read_json("tokenizer_config.json"), most
        self.max_length = int(min(most, settings.get("model_max_length") or most))
        self._tokenizer = files.read_tokenizer() or _from_vocabulary(files, settings)
        if isinstance(folding := self._tokenizer.normalizer, tokenizers.normalizers.BertNormalizer):
            folding.lowercase = settings.get("do_lower_case", folding.lowercase)
        self._tokenizer.no_padding()
        self._tokenizer.enable_truncation(self.max_length)
        self.size = self._tokenizer.get_vocab_size()
        masks = [self._tokenizer.token_to_id(name) for name in ("[MASK]", "<mask>")]
        pair = self._tokenizer.encode("", "")
        if masks == [None, None] or len(pair.ids) < 3:
            raise files.lacks("tokenizer with the special tokens of BERT or RoBERTa", "tokenizer")
        self.mask_id: int = next(x for x in masks if x is not None)
        self.start_id, self.end_id = pair.ids[:2]
        self._second = max(pair.type_ids)

    def cut_to(self, max_length: int) -> Self:
        """The same tokenizer with another `max_length`."""
        if not 8 <= max_length <= self._most:
            raise ValueError(f"`max_length` must be from 8 to {self._most}, got {max_length}.")
        other = copy.deepcopy(self)
        other.max_length = max_length
        other._tokenizer.enable_truncation(max_length)
        return other

    def encode(self, text: str) -> Encoded:
        """The tokens of a text, each with its characters and its word."""
        (found,), between = self._tokenizer.encode_batch([_split(text)]), _PAIR.search(text)
        starts = [match.start() for match in _WITH_PIECES.finditer(text)]
        offsets = [(0, 0)] * len(found.ids)
        for place, (part, (start, end)) in enumerate(
            zip(found.sequence_ids, found.offsets, strict=True)
        ):
            if between and part is None and 0 < place < len(offsets) - 1:
                offsets[place] = between.span(1)
            elif part is not None:
                start, end = (x + (between.end() if between and part else 0) for x in (start, end))
                offsets[place] = end - len(text[start:end].lstrip()), end
        words = [bisect.bisect(starts, start) - 1 if start < end else -1 for start, end in offsets]
        return Encoded(np.array(found.ids, np.int32), offsets, words)

    def encode_ids(self, texts: Sequence[str]) -> list[np.ndarray]:
        """The ids alone of many texts, without padding."""
        ids = []
        for start in range(0, len(texts), _TOGETHER):
            found = self._tokenizer.encode_batch([*map(_split, texts[start : start + _TOGETHER])])
            ids += [np.array(each.ids, np.int32) for each in found]
        return ids

    def segments(self, ids: np.ndarray) -> np.ndarray:
        """The segment of each token of one text."""
        return self._second * (np.arange(len(ids)) > np.argmax(ids == self.end_id))

    def is_special(self, ids: np.ndarray) -> np.ndarray:
        """Which tokens begin, part or end a text."""
        return (ids == self.start_id) | (ids == self.end_id)


def _split(text: str) -> str | tuple[str, str]:
    """A text, or the two of a pair; bytes that were no UTF-8 become replacement characters."""
    first, *second = _PAIR.split(_SURROGATE.sub("\ufffd", text), maxsplit=1)
    return (first, second[-1]) if second else first


def _from_vocabulary(files: ModelFiles, settings: dict[str, Any]) -> tokenizers.Tokenizer:
    """Of the files that tokenizers written in Python save."""
    try:
        if pieces := files.find("vocab.txt"):
            found = BertWordPieceTokenizer(
                str(pieces),
                lowercase=settings.get("do_lower_case", True),
                strip_accents=settings.get("strip_accents"),
                handle_chinese_chars=settings.get("tokenize_chinese_chars", True),
            )
        elif (merges := files.find("merges.txt")) and (pieces := files.find("vocab.json")):
            space = settings.get("add_prefix_space", False)
            found = ByteLevelBPETokenizer(str(pieces), str(merges), space)
            found.add_special_tokens(["<s>", "</s>", "<pad>", "<unk>", "<mask>"])
            start, end = ((name, found.get_vocab()[name]) for name in ("<s>", "</s>"))
            found.post_processor = RobertaProcessing(end, start, add_prefix_space=space)
        else:
            raise FileNotFoundError
    except ValueError:  # of the hub
        raise
    except Exception:  # the library has no class of its own
        raise files.lacks("tokenizer.json", "tokenizer") from None
    known = range(found.get_vocab_size(), 2**31)
    added = files.read_json("added_tokens.json")
    found.add_tokens(
        [name for name in sorted(added, key=added.__getitem__) if added[name] in known]
    )
    return tokenizers.Tokenizer.from_str(found.to_str())
