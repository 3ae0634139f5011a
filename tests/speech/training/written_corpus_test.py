"""The languages of a list for fine-tuning."""

import pytest

from gossamer.speech.config.whisper import WhisperData
from gossamer.speech.training import written_corpus


class Tokens:
    """A tokenizer of bytes that knows two languages."""

    languages = ("de", "sw")

    def encode(self, text):
        return list(text.encode())

    def find_language(self, written):
        if written not in self.languages:
            raise ValueError(f"knows no {written}.")
        return written


def test_the_option_stands_in_for_a_language_that_the_model_lacks(tmp_path):
    path = tmp_path / "validated.tsv"
    path.write_text("path\tsentence\tlocale\na.mp3\tJa.\tde\nb.mp3\tYego.\trw\n")
    with pytest.raises(ValueError, match=r"line 3: knows no rw\. .*`--data\.language`"):
        written_corpus._read_list(WhisperData(str(path)), Tokens(), [], [], {})
    _, languages = written_corpus._read_list(
        WhisperData(str(path), language="sw"), Tokens(), [], [], {}
    )
    assert languages == {"a.mp3": "de", "b.mp3": "sw"}
