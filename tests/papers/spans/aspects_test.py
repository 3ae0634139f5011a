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
    texts = aspects.load(str(tmp_path), "train", 1, tokenizer)
    assert texts.spans == ["the music was fresh"]
    assert texts.hidden.label.tolist() == [2]
    assert (texts.hidden.masked == tokenizer.mask_id).sum() == 4
    with pytest.raises(ValueError, match=r"has 1 aspects .* needs 2"):
        aspects.load(str(tmp_path), "train", 2, tokenizer)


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
        aspects.load(str(tmp_path), "train", 1, tokenizer)
