"""How a run reads its texts: columns and tokenizer, and what it tells of them before training."""

import collections
import dataclasses
import functools
from collections.abc import Iterable, Iterator

import cattrs
import numpy as np

from ...core.files.table_rules import TableRules
from ...core.runs import run_folder
from ..config import Columns, LanguageRun
from ..hub import minilm
from ..texts import data, tokens
from .stored_config import upgrade_config

LENGTHS = (48, 64, 96, 128, 192, 256)  # in tokens: the candidates for a default `max_length`
WHOLE = 0.95  # share of the training texts that the default `max_length` should not truncate
_NAMED = 30  # most classes that are listed


def as_begun(config: LanguageRun) -> LanguageRun:
    """Returns the configuration with what its run, if that has begun, chose at its start."""
    if not (config.folder / "config.json").exists():
        return config
    stored = upgrade_config(run_folder.read_config(config.folder))
    begun = cattrs.structure(stored["columns"], Columns)
    columns = dataclasses.replace(config.columns, rules=begun.rules)
    if begun.rules < TableRules.V0_3:  # These know neither pairs nor two spellings of a label.
        columns = dataclasses.replace(columns, pair=begun.pair, exact_labels=begun.exact_labels)
    return dataclasses.replace(
        config,
        columns=columns,
        max_length=config.max_length or stored.get("max_length"),
        peak_learning_rate=config.peak_learning_rate or stored.get("peak_learning_rate"),
        truncation_side=stored["truncation_side"],
    )


def make_tokenizer(config: LanguageRun, corpus: data.Corpus) -> tokens.Tokenizer:
    """The tokenizer of a run; its default length fits nearly all training texts."""
    texts = [text.text for text in corpus.train]
    all_scripts = config.columns.rules >= TableRules.V0_3  # Earlier rules split by `tokens.WORDS`.
    if config.encoder == "minilm":
        vocabulary = minilm.load_minilm().tokenizer.vocabulary
    elif all_scripts:
        vocabulary = tokens.count_vocabulary(texts, size=config.vocabulary)
    else:
        words = (tokens.fold(word) for text in texts for word in tokens.WORDS.findall(text))
        vocabulary = tokens.most_frequent(words, config.vocabulary)
    of_length = functools.partial(tokens.Tokenizer, vocabulary, all_scripts=all_scripts)
    if config.max_length is not None:
        return of_length(config.max_length)
    encoded = map(of_length(LENGTHS[-1]).encode, texts)
    return of_length(choose_length(len(text.ids) for text in encoded))


def choose_length(lengths: Iterable[int]) -> int:
    """The first of `LENGTHS` that nearly all texts fit, else the last."""
    needed = np.quantile(list(lengths), WHOLE, method="higher")
    return next((length for length in LENGTHS if length >= needed), LENGTHS[-1])


def describe_classes(corpus: data.Corpus) -> str:
    """The classes with their counts."""
    counts = collections.Counter(text.label for text in corpus.train)
    named = [f"{name:.40} ({counts[i]:,})" for i, name in enumerate(corpus.classes[:_NAMED])]
    return (
        f"{len(corpus.train):,} training texts in {len(corpus.classes):,} classes: "
        f"{', '.join(named)}{', ..' if len(corpus.classes) > _NAMED else ''}."
    )


def describe_cut(cut: int, total: int, max_length: int) -> Iterator[str]:
    """How many texts are truncated, if any."""
    if cut:
        yield (
            f"{cut:,} of {total:,} training texts are longer than {max_length} tokens; they are "
            "truncated. `--max-length` sets it."
        )


def describe(corpus: data.Corpus, ids: np.ndarray, tokenizer: tokens.Tokenizer) -> Iterator[str]:
    """The classes with their counts, and what the model cannot see of the encoded texts."""
    yield describe_classes(corpus)
    longer = tokens.Tokenizer(
        tokenizer.vocabulary, tokenizer.max_length + 1, all_scripts=tokenizer.all_scripts
    )
    full = longer.encode_all(corpus.train[row].text for row in np.flatnonzero(ids[:, -1]))
    yield from describe_cut(int(np.count_nonzero(full[:, -1])), len(ids), tokenizer.max_length)
    unknown = np.sum(ids == tokenizer.unknown_id) / max(np.count_nonzero(ids) - 2 * len(ids), 1)
    if unknown > 1 / 3:
        yield (
            f"{unknown:.0%} of the tokens are unknown, so little can be learned. `--model small` "
            "knows the `--vocabulary` most frequent words that occur twice; MiniLM knows English."
        )
