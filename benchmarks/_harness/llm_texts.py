"""The texts on which 4-bit language models are tuned, calibrated and scored."""

import csv
import pydoc_data.topics
from pathlib import Path

import numpy as np

# Lines of novels.txt, which are all of its first novel.
_NOVEL = {"train": slice(0, 3000), "validation": slice(3000, 3400), "test": slice(3400, 5200)}
_WIKITEXT = {"validation": "wiki.valid.txt", "test": "wiki.test.txt"}
_SENTENCES = {"trec.tsv": "text", "sst2.tsv": "text", "en-de.tsv": "source"}  # file and column
_CHARACTERS = 100_000  # of each source of the general text
_PASSAGE = 500  # characters, about one window of tokens


def write(inputs: Path, folder: Path) -> None:
    """Writes novel-SPLIT.txt, wikipedia-SPLIT.txt and general.txt, which has nothing of either."""
    lines = (inputs / "novels.txt").read_text(encoding="utf-8").splitlines(keepends=True)
    texts = {f"novel-{split}": "".join(lines[part]) for split, part in _NOVEL.items()}
    for split, name in _WIKITEXT.items():
        texts[f"wikipedia-{split}"] = (inputs / name).read_text(encoding="utf-8")

    sources = ["\n".join(pydoc_data.topics.topics.values())]  # Python's language reference
    for name, column in _SENTENCES.items():
        with open(inputs / name, encoding="utf-8", newline="") as file:
            rows = csv.DictReader(file, delimiter="\t", quoting=csv.QUOTE_NONE)
            sources.append("\n".join(row[column] for row in rows))
    starts = range(0, _CHARACTERS, _PASSAGE)
    passages = [source[start : start + _PASSAGE] for source in sources for start in starts]
    texts["general"] = "\n".join(np.random.default_rng(0).permutation(passages))
    for name, text in texts.items():
        (folder / f"{name}.txt").write_text(text, encoding="utf-8")
