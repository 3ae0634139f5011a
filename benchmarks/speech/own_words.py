"""Measures how `--words` and `--domain` change the error rates on rare words and other words.

    gossamer bench own_words openai/whisper-base speech.tsv --beam 4

Every other row of a split is transcribed, of those with ten words or more.  The list holds the rare
words of all these rows, beyond the 10,000 likeliest of the bundled n-grams, so most entries are
distractors in any one recording.  The domain is the text of the rows between them, from the same
books.  Insertions count as errors on the other words.  All searches have the same beam.
"""

import argparse
import tempfile
from pathlib import Path

import numpy as np
from whisper_normalizer.english import EnglishTextNormalizer

import gossamer
from gossamer.benchmarks._harness import plain_errors
from gossamer.speech.corpora.list_formats import open_list
from gossamer.speech.decoding import biasing
from gossamer.speech.scoring.word_error import align


def main() -> None:
    parser = argparse.ArgumentParser(description="Errors with a list of words and with a domain.")
    parser.add_argument("model")
    parser.add_argument("list", type=Path)
    parser.add_argument("--split", default="test", choices=("dev", "test"))
    parser.add_argument("--most", type=int, help="rows to transcribe")
    parser.add_argument("--beam", type=int)
    parser.add_argument("--boosts", type=float, nargs="+", default=[1.0])
    parser.add_argument("--kinds", nargs="+", default=["plain", "words", "domain"])
    options = parser.parse_args()
    lines = (x for _, x in open_list(options.list) if isinstance(x, dict))
    rows = [x for x in lines if x["split"] == options.split and len(x["text"].split()) >= 10]
    normalize, general = EnglishTextNormalizer(), biasing.general_unigrams()
    common = {*sorted(general, key=lambda word: -general[word])[:10_000]}
    said = rows[::2][:: max(1, len(rows) // 2 // (options.most or len(rows)))][: options.most]
    rare = {
        x for row in said for x in row["text"].lower().split() if x not in common and x.isalpha()
    }
    listed, beam = (
        {*normalize(" ".join(rare)).split()},
        {"beam": options.beam} if options.beam else {},
    )
    print(f"{len(said)} recordings, {len(rare)} listed words")
    with tempfile.TemporaryDirectory() as folder:
        domain = Path(folder, "domain.txt")
        domain.write_text("\n".join(row["text"] for row in rows[1::2]), encoding="utf-8")
        kinds = {"plain": {}, "words": {"words": sorted(rare)}, "domain": {"domain": domain}}
        for kind in options.kinds:
            for boost in [1.0] if kind == "plain" else options.boosts:
                recognizer = gossamer.speech.load(options.model, boost=boost, **kinds[kind], **beam)
                counts = np.zeros((2, 2), int)  # errors and words: of the others, of the listed
                for row in said:
                    hypothesis = recognizer.transcribe(options.list.parent / row["audio"]).text
                    for word, heard in align(normalize(row["text"]), normalize(hypothesis)):
                        counts[int(word in listed)] += word != heard, word is not None
                print(
                    f"{kind}, boost {boost:g}: listed {counts[1, 0]} of {counts[1, 1]}, "
                    f"others {counts[0, 0]} of {counts[0, 1]}",
                    flush=True,
                )


if __name__ == "__main__":
    plain_errors.run(main)
