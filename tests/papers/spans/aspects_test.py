"""A text's span is the clause of its aspect, and a file that is no list of aspects is refused."""

import pytest

from gossamer.language.hub import bert
from gossamer.papers.spans import aspects

from ...language.hub import checkpoints

XML = """<sentences><sentence><text>the soup was awful , and the music was fresh</text>
<aspectTerms><aspectTerm from="29" to="34" polarity="{}" term="music"/></aspectTerms>
</sentence></sentences>"""


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory):
    folder = checkpoints.write(tmp_path_factory.mktemp("tiny") / "model", layers=1)
    return bert.load(folder).tokenizer


def test_the_span_is_the_clause_of_the_aspect(tokenizer, tmp_path):
    (tmp_path / "train.xml").write_text(XML.format("positive"))
    (example,) = aspects.load_examples(str(tmp_path), "train", 1, tokenizer)
    assert example.text == "music [SEP] the soup was awful , and the music was fresh"
    assert example.words(example.span) == "the music was fresh"
    assert example.words(example.other_span) == "the soup was awful"
    assert example.label == 2
    with pytest.raises(ValueError, match=r"has 1 aspects .* needs 2"):
        aspects.load_examples(str(tmp_path), "train", 2, tokenizer)


def test_the_aspects_of_a_sentence_stay_in_one_set():
    texts = ["a [SEP] a b", "c [SEP] c d", "b [SEP] a b", "e [SEP] e f"]
    examples = [aspects.Example(text, 0, (0, 1), (0, 1)) for text in texts]
    assert aspects.partition(examples, 2) == [examples[::2], examples[1::2]]
    with pytest.raises(ValueError, match="at least 4 sentences, got 3"):
        aspects.partition(examples, 4)


@pytest.mark.parametrize(
    "text",
    [
        "no XML",
        XML.format("great"),
        XML.replace("from", "at"),
        XML.format("positive").replace('"34"', '"99"'),
        XML.format("positive").replace('"29"', '"-5"'),
    ],
)
def test_other_files_are_refused(tokenizer, tmp_path, text):
    (tmp_path / "train.xml").write_text(text)
    with pytest.raises(ValueError, match=r"train\.xml: must hold sentences"):
        aspects.load_examples(str(tmp_path), "train", 1, tokenizer)
