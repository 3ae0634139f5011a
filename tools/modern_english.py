"""Two n-gram models of today's English, to mix with one of older texts.

    pip install wordfreq '.[hybrid]'
    python tools/modern_english.py words.arpa trigram.arpa
    gossamer train ngram --data novels.txt --mix trigram.arpa --output english.arpa

The first has single words, with the frequencies of wordfreq (R. Speer, data under CC BY-SA 4.0),
which counts subtitles, news, encyclopedias, books and the web.  The second is the general trigram
that comes with pocketsphinx (Carnegie Mellon University, BSD license).  Words that the CMU
dictionary cannot pronounce are left out, and so are those that transcripts write otherwise:
compounds with hyphens, and abbreviations that sound like what they stand for or like letters.
"""

import argparse
import math
import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pocketsphinx

from gossamer.core.files import whole_file
from gossamer.speech.graphs import lexicon

END = 0.1  # probability of the end of a sentence
ABBREVIATIONS = {"mr", "mrs", "dr", "st", "jr", "sr", "mt", "ltd", "sgt", "blvd", "lb", "lbs"}
MAGIC = b"Trie Language Model\x03"  # of three words
CODE_BITS = 16  # of a probability or a back-off weight, which is a place in a table
LOG10_BASE = math.log10(1.0001)  # of the logarithms of pocketsphinx

Entry = tuple[float, tuple[str, ...], float]  # log10 probability, words, log10 back-off weight


def main() -> None:
    """Runs the command; see the module."""
    parser = argparse.ArgumentParser(description="Models of today's English, as ARPA files.")
    parser.add_argument("words", type=Path, help="file for single words")
    parser.add_argument("trigram", type=Path, help="file for the trigram")
    parser.add_argument("--number", type=int, default=70_000, help="of single words")
    options = parser.parse_args()
    spoken = lexicon.cmu()
    write(options.words, [count_words(options.number, spoken)])
    orders = read_trie(Path(pocketsphinx.get_model_path("en-us/en-us.lm.bin")))
    known = {word for word in spoken.pronunciations if is_written(word, spoken)} | {"<s>", "</s>"}
    write(options.trigram, [[x for x in order if known.issuperset(x[1])] for order in orders])


def count_words(number: int, spoken: lexicon.Lexicon) -> list[Entry]:
    """The most frequent words of wordfreq."""
    import wordfreq  # pyright: ignore[reportMissingImports]  # only this tool needs it

    words = [word for word in wordfreq.top_n_list("en", 4 * number) if is_written(word, spoken)]
    often = {word: wordfreq.word_frequency(word, "en") for word in words[:number]}
    scale = (1 - END) / sum(often.values())
    probs = {"<s>": 1e-99, "</s>": END} | {
        word: scale * frequency for word, frequency in often.items()
    }
    return [(math.log10(prob), (word,), 0.0) for word, prob in probs.items()]


def is_written(word: str, spoken: lexicon.Lexicon) -> bool:
    """Whether transcripts have a word in this form; of "tv" they have the letters."""
    if word not in spoken or word in ABBREVIATIONS or not re.fullmatch("[a-z][a-z']*", word):
        return False
    if len(word) < 2 or not word.isalpha():
        return True
    return spoken[word][0] != sum((spoken[letter][-1] for letter in word), ())


def read_trie(path: Path) -> list[Iterator[Entry]]:
    """The unigrams, bigrams and trigrams of a binary model of pocketsphinx.

    Its own export crashes on the English one (5.1.1).  The file has three tables of logarithms, the
    unigrams, rows of bit fields for the longer n-grams, and the words.  Each n-gram points to those
    that have one more word *before* it.
    """
    with path.open("rb") as file:
        if file.read(len(MAGIC)) != MAGIC:
            raise ValueError(f"{path}: must be a binary trigram of pocketsphinx.")
        *counts, _ = np.fromfile(file, "<u4", 4).tolist()
        tables = np.fromfile(file, "<f4", 3 << CODE_BITS).reshape(3, -1) * LOG10_BASE
        ones = np.fromfile(file, "<f4,<f4,<u4", counts[0] + 1)

        def fields(number: int, *widths: int) -> list[np.ndarray]:
            size = (number + 1) * sum(widths)
            bits = np.unpackbits(np.fromfile(file, "u1", -(-size // 8) + 8), bitorder="little")
            columns = np.split(bits[:size].reshape(number + 1, -1), np.cumsum(widths)[:-1], axis=1)
            return [column @ (1 << np.arange(column.shape[1])) for column in columns]

        word_bits, place_bits = counts[0].bit_length(), counts[2].bit_length()
        middle, backoffs, probs, places = fields(
            counts[1], word_bits, CODE_BITS, CODE_BITS, place_bits
        )
        first, last_probs = fields(counts[2], word_bits, CODE_BITS)
        words = np.array(file.read()[4:].decode().split("\0")[:-1], object)
    last = np.repeat(words, np.diff(ones["f2"]))  # the header counts a few n-grams too many
    twos = np.repeat(np.arange(len(last)), np.diff(places[: len(last) + 1]))

    def entries(log_probs: np.ndarray, log_backoffs: np.ndarray, *texts: np.ndarray):
        return zip(log_probs, zip(*texts, strict=False), log_backoffs, strict=False)

    return [
        entries(ones["f0"] * LOG10_BASE, ones["f1"] * LOG10_BASE, words),
        entries(tables[0][probs], tables[1][backoffs], words[middle], last),
        entries(
            tables[2][last_probs],
            np.zeros(len(twos)),
            words[first],
            words[middle[twos]],
            last[twos],
        ),
    ]


def write(path: Path, orders: list[list[Entry]]) -> None:
    """Writes an ARPA file."""
    lines = ["\\data\\", *(f"ngram {n}={len(order)}" for n, order in enumerate(orders, 1))]
    for length, order in enumerate(orders, 1):
        form = "{:.5f}\t{}\t{:.5f}" if length < len(orders) else "{:.5f}\t{}"
        lines += ["", f"\\{length}-grams:"]
        lines += [form.format(prob, " ".join(words), backoff) for prob, words, backoff in order]
    whole_file.write_text(path, "\n".join([*lines, "", "\\end\\", ""]))


if __name__ == "__main__":
    main()
