"""``gossamer train ngram``: count n-grams of words, or of a recognizer's tokens."""

import collections
import dataclasses
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from ..core import spellings
from ..core.files import own_files, whole_file
from ..core.guards.texts import show
from ._parsing import parse

if TYPE_CHECKING:
    from ..speech.corpora.sentences import Sentences

DESCRIPTION = """Estimate a word n-gram language model with modified Kneser-Ney smoothing, and write
it in ARPA format. Use it with a hybrid model or a transducer in `gossamer evaluate` and
`gossamer transcribe`.

examples:
  gossamer train ngram --order 4 --words-of runs/hybrid --output four.arpa
  gossamer train ngram --data prompts my/sentences.txt.gz --output large.arpa.gz
  gossamer train ngram --data my/sentences.txt.gz --prune 1e-7 --output small.arpa
  gossamer train ngram --data my/calls.txt --mix novels.arpa --output calls.arpa
  gossamer train ngram --data my/calls.txt --labels-of parakeet --order 4 --output tokens.arpa"""
_COMMON = ("--data", "--order", "--output", "--words-of", "--labels-of")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Arguments:
    """Text, vocabulary and output."""

    text: Annotated[tuple[str, ...], spellings.DATA] = ("prompts",)
    """Training text: `prompts` (the bundled transcripts), or plain or gzipped UTF-8 files with one
    sentence per line. Every 20th sentence in the files is initially held out to tune interpolation
    weights and measure perplexity."""
    order: int = 3
    """N-gram order."""
    words_of: Path | None = None
    """Run folder of a hybrid model whose lexicon defines the vocabulary. By default, the vocabulary
    comes from the training text."""
    labels_of: str | None = None
    """Build n-grams over this Parakeet model's tokens instead of words, without normalizing the
    text."""
    min_count: int = 1
    """Minimum number of occurrences for a word to enter the vocabulary. Not for use with
    `--words-of`."""
    language: str | None = None
    """Language code for text normalization. Defaults to a manifest's column `language`, or `en`."""
    mix: tuple[Path, ...] = ()
    """ARPA models to interpolate with, for example a general model when your in-domain text is
    small."""
    mix_weight: tuple[float, ...] = ()
    """Interpolation weights of the `--mix` models, which must sum to less than 1. By default, they
    are tuned on held-out text."""
    prune: float = 0.0
    """Relative-entropy pruning threshold in nats. 1e-8 to 1e-6 is typical for millions of words."""
    output: Path
    """File to write; gzipped if its name ends in .gz."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


def main(words: list[str]) -> int:
    """Runs ``gossamer train ngram`` with the words after it; returns the exit status.

    It estimates word n-grams, mixes and prunes them if asked to, writes an ARPA file, and prints
    the held-out perplexity.
    """
    arguments = parse(Arguments, words, "train ngram", DESCRIPTION, common=_COMMON)
    from ..speech.graphs import arpa, mixing, ngram, pruning, respelling

    whole_file.check_not_input([arguments.output], arguments.text)
    own_files.check([arguments.output], overwrite=arguments.overwrite)
    mix_weights = arguments.mix_weight
    if mix_weights and not (
        len(mix_weights) == len(arguments.mix) and min(mix_weights) > 0 and sum(mix_weights) < 1
    ):
        raise ValueError(
            "`--mix-weight` must give each model of `--mix` a positive share, together below 1, "
            f"got {' '.join(map(str, mix_weights))} for {len(arguments.mix)} models."
        )
    read = _read_words if arguments.labels_of is None else _read_tokens
    texts, all_sentences, vocabulary = read(arguments)
    # The model that is written sees all sentences. Its twin has not seen the held-out ones, so it
    # can tune the shares of a mixture and measure the perplexity.
    tuning_model, model = (
        ngram.train(part, order=arguments.order, vocabulary=vocabulary)
        for part in (texts.train, all_sentences)
    )
    if arguments.mix:
        # Tokens have their own capitals, and words have none.
        read_model = respelling.read_words if arguments.labels_of is None else arpa.read_arpa
        parts = [tuning_model, *map(read_model, arguments.mix)]
        shares = (
            [1 - sum(mix_weights), *mix_weights] if mix_weights else mixing.weigh(parts, texts.dev)
        )
        for path, share in zip(arguments.mix, shares[1:], strict=True):
            show(f"{path} has a share of {share:.3f}")
        tuning_model, model = (
            mixing.mix([counted, *parts[1:]], shares) for counted in (tuning_model, model)
        )
    if arguments.prune:
        tuning_model, model = (
            pruning.prune(whole, arguments.prune) for whole in (tuning_model, model)
        )
    with own_files.protect([arguments.output], overwrite=arguments.overwrite):
        arpa.write_arpa(arguments.output, model)
    perplexity = tuning_model.perplexity(texts.dev)
    total = perplexity.tokens + perplexity.unknown
    show(
        f"{len(all_sentences)} sentences, {len(model.words) - len(ngram.SPECIAL)} words, "
        f"{len(model.parents) - 1} n-grams; held out: "
        f"perplexity {perplexity.value:.1f}, {100 * perplexity.unknown / total:.1f}% unknown"
    )
    return 0


def _read_words(arguments: Arguments) -> tuple["Sentences", list[str], Iterable[str]]:
    """Returns the sentences by split, all that the model is to count, and its vocabulary."""
    from ..speech.config import hybrid_folder
    from ..speech.corpora import sentences
    from ..speech.graphs import lexicon

    language = arguments.language or sentences.find_language(arguments.text)
    texts = sentences.read_sentences(arguments.text, language=language)
    # Held-out sentences of a user's text count too, once they have tuned and measured the model.
    bundled = sentences.read_sentences(["prompts"]).dev if "prompts" in arguments.text else []
    all_sentences = texts.train + [text for text in texts.dev if text not in bundled]
    counts = collections.Counter(word for text in all_sentences for word in text.split())
    vocabulary = {word for word, number in counts.items() if number >= arguments.min_count}
    if not vocabulary:
        raise ValueError(f"`--min-count {arguments.min_count}` leaves no word; lower it.")
    if arguments.words_of is not None:
        vocabulary = lexicon.read(
            arguments.words_of / hybrid_folder.LEXICON, language=None
        ).pronunciations
    return texts, all_sentences, vocabulary


def _read_tokens(arguments: Arguments) -> tuple["Sentences", list[str], Iterable[str]]:
    """Reads as `_read_words` does, with a recognizer's tokens for words."""
    from ..speech.corpora import sentences
    from ..speech.graphs import token_ngrams
    from ..speech.recognizers.parakeet.checkpoint import open_checkpoint

    if arguments.words_of is not None or arguments.min_count != 1:
        raise ValueError(
            "`--labels-of` sets the vocabulary; leave out `--words-of`, `--min-count`."
        )
    tokens = open_checkpoint(str(arguments.labels_of)).tokens
    written = sentences.read_sentences(arguments.text, language=None)
    train, dev = (token_ngrams.spell(map(tokens.encode, part), tokens.pieces) for part in written)
    return sentences.Sentences(train, dev), train + dev, token_ngrams.list_words(tokens.pieces)
