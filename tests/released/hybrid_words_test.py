"""The hybrids of release 0.10.0 knew the words of their test split; `--words-of` repeats that."""

from pathlib import Path

import pytest

from gossamer.cli.main import main
from gossamer.speech.corpora import corpus


@pytest.mark.slow
def test_a_runs_lexicon_gives_the_released_ngrams(unpack):
    unpack("0.10.0")
    Path("train.txt").write_text("\n".join(corpus.manifest("recordings.tsv").train.texts))
    words = "train ngram --data train.txt --words-of runs/hybrid --output again.arpa"
    assert main(words.split()) == 0
    assert Path("again.arpa").read_text() == Path("runs/hybrid/words.arpa").read_text()
