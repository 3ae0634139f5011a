"""Single words of today's English as an n-gram model, to mix with one of older texts.

    pip install wordfreq '.[hybrid]'
    python tools/common_words.py words.arpa
    gossamer train ngram --text novels.txt --mix words.arpa --mix-weight 0.08 --output english.arpa

Frequencies come from wordfreq (R. Speer, data under CC BY-SA 4.0), which counts subtitles, news,
encyclopedias, books and the web; words that the CMU dictionary cannot pronounce are left out,
and so are abbreviations that sound like the words they stand for, or like their letters.
"""

import argparse
import math
from pathlib import Path

import wordfreq  # pyright: ignore[reportMissingImports]  # only this tool needs it

from gossamer.core import whole_file
from gossamer.speech.graphs import lexicon

END = 0.1  # probability of the end of a sentence
ABBREVIATIONS = {"mr", "mrs", "dr", "st", "jr", "sr", "mt", "ltd", "sgt", "blvd", "lb", "lbs"}


def main() -> None:
    """Runs the command; see the module."""
    parser = argparse.ArgumentParser(description="Single words of today's English, as ARPA file.")
    parser.add_argument("output", type=Path)
    parser.add_argument("--number", type=int, default=70_000)
    options = parser.parse_args()
    spoken = lexicon.cmu()
    words = [word for word in wordfreq.top_n_list("en", 4 * options.number) if word in spoken]
    words = [word for word in words if word not in ABBREVIATIONS and not is_spelled(word, spoken)]
    often = {word: wordfreq.word_frequency(word, "en") for word in words[: options.number]}
    scale = (1 - END) / sum(often.values())
    probs = {"</s>": END} | {word: scale * one for word, one in often.items()}
    lines = [f"{math.log10(prob):.5f}\t{word}" for word, prob in probs.items()]
    lines = ["\\data\\", f"ngram 1={len(lines) + 1}", "", "\\1-grams:", "-99\t<s>", *lines]
    whole_file.write_text(options.output, "\n".join([*lines, "", "\\end\\", ""]))


def is_spelled(word: str, spoken: lexicon.Lexicon) -> bool:
    """Whether a word is said letter by letter, as "tv" is; transcripts have the letters."""
    if len(word) < 2 or not word.isalpha():
        return False
    return spoken[word][0] == sum((spoken[letter][-1] for letter in word), ())


if __name__ == "__main__":
    main()
