"""SentencePiece models, which split a text into the pieces of a `text.Vocabulary`.

A *model* here is the content of a ``.model`` file, of BPE or of unigrams.

References:
    T. Kudo and J. Richardson, "SentencePiece: A simple and language independent subword tokenizer
        and detokenizer for Neural Text Processing", 2018, arXiv:1808.06226.
"""

import io
import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
from google.protobuf.message import DecodeError

from ..core.files import whole_file
from ..core.guards import extras

with extras.needed("speech"):
    import sentencepiece
    from sentencepiece.sentencepiece_model_pb2 import ModelProto  # type: ignore

_SPACE = "\u2581"  # as SentencePiece writes it
# Such as <unk>, a byte's <0x41>, and icefall's <blk> and <sos/eos>, which it defines as symbols.
_SPECIAL_PIECE = re.compile("<.+>")
_MAX_TEXT_BYTES = 1 << 30  # the most that the trainer admits; by default it skips texts over 4 kB


class Tokenizer:
    """Splits texts by a model.

    The labels are the model's ids, and its first piece, usually ``<blk>`` or ``<unk>``, serves as
    the blank. If that piece is text, all ids move up by one.

    Attributes:
        pieces: the text of each label after the blank; empty for a special piece.
    """

    def __init__(self, model: bytes):
        """Loads a model, and spells its pieces."""
        self._processor = sentencepiece.SentencePieceProcessor.from_proto(model)
        texts = [self._spell(index) for index in range(self._processor.vocab_size())]
        self._offset = 1 if texts[0] else 0
        # Models of LibriSpeech have only capitals, and our corpora have none.
        self._is_upper = "".join(texts).isupper()
        texts = texts[1 - self._offset :]
        self.pieces = tuple(text.lower() if self._is_upper else text for text in texts)

    def _spell(self, index: int) -> str:
        processor = self._processor
        piece = processor.id_to_piece(index)
        is_special = processor.is_unknown(index) or processor.is_control(index)
        return "" if is_special or _SPECIAL_PIECE.fullmatch(piece) else piece.replace(_SPACE, " ")

    def encode(self, text: str) -> np.ndarray:
        """Returns the int32 labels of a text; what the model lacks becomes a special piece."""
        ids = self._processor.encode(text.upper() if self._is_upper else text)
        return np.array(ids, np.int32) + self._offset


def learn_bpe(texts: Sequence[str], size: int, characters: Iterable[str]) -> bytes:
    """Learns a model of `size` pieces, the blank among them, that spells `characters` too."""
    letters = set().union(*texts, characters) - {" "}
    if not any(text.strip() for text in texts):
        raise ValueError("`texts` must hold a word to learn pieces from, got none.")
    least_size = len(letters) + 2  # with the blank and the space
    if size < least_size:
        raise ValueError(
            f"`size` must be at least {least_size}, for the characters and the blank, got {size}."
        )
    written = io.BytesIO()
    sentencepiece.SentencePieceTrainer.train(
        # Each letter comes once more, so that those which only `characters` has get a piece.
        sentence_iterator=iter([*texts, *sorted(letters)]),
        model_writer=written,
        model_type="bpe",
        vocab_size=size,
        hard_vocab_limit=False,  # a shortfall is reported below
        character_coverage=1.0,
        max_sentence_length=_MAX_TEXT_BYTES,
        normalization_rule_name="identity",  # a corpus has normalized its texts
        unk_piece="<blk>",  # no text that is accepted has an unknown piece
        bos_id=-1,
        eos_id=-1,
        minloglevel=2,  # errors only
    )
    model = written.getvalue()
    if (found := len(Tokenizer(model).pieces) + 1) < size:
        raise ValueError(
            f"the texts have only {found} pieces, but {size} were asked for; take fewer, or learn "
            "from more text."
        )
    return model


def read(path: str | os.PathLike[str]) -> bytes:
    """Reads a model, without the paths and sample sentences that its training left in it."""
    try:
        model = ModelProto.FromString(Path(path).read_bytes())
        for field in ("input", "model_prefix", "seed_sentencepieces_file"):
            model.trainer_spec.ClearField(field)
        for normalizer in (model.normalizer_spec, model.denormalizer_spec):
            if normalizer.normalization_rule_tsv:
                normalizer.ClearField("normalization_rule_tsv")
        model.DiscardUnknownFields()  # the samples, which today's library has no field for
        content = model.SerializeToString()
        Tokenizer(content)
    except (OSError, DecodeError, RuntimeError, ValueError) as error:
        raise ValueError(
            f"{os.fspath(path)}: not a readable SentencePiece model ({whole_file.reason(error)}); "
            "pass a file such as icefall's bpe.model or NeMo's tokenizer.model."
        ) from error
    return content
