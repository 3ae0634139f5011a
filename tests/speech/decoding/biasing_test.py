import math

import pytest

import gossamer
from gossamer.speech.decoding import biasing
from gossamer.speech.decoding.biasing import Bias
from gossamer.speech.transcript import Word


def total(bias, *pieces):
    state, score = "", 0.0
    for piece in (*pieces, "\n"):
        state, gain = bias.advance(state, piece)
        score += gain
    return score


def test_only_whole_entries_keep_their_bonus_however_they_are_cut():
    bias, bonus = Bias(["Kubernetes", "New York Times"]), biasing._BONUS
    assert bias.advance("", " Kuber")[1] == pytest.approx(bonus / 2)
    assert total(bias, " Kuber", "netes", ",") == pytest.approx(bonus)
    assert total(bias, *"the new york times and KUBERNETES") == pytest.approx(2 * bonus)
    for text in (" Kuber", " Kubernetesque", " New York", " times"):
        assert total(bias, text) == pytest.approx(0)


@pytest.mark.release
def test_a_domain_earns_its_density_ratio_and_forbids_nothing(tmp_path):
    (tmp_path / "text.txt").write_text("Take the Ibuprofen.\nThe ibuprofen helps.\n")
    bias = Bias([], biasing.read_domain(tmp_path / "text.txt"))
    assert total(bias, " ibuprofen") > 3 > total(bias, " the") > 0
    assert total(bias, " weather") == pytest.approx(biasing._WEIGHT * math.log(1 - biasing._SHARE))


@pytest.mark.release
def test_words_are_spelled_as_listed():
    words = [Word(x, 0, 1) for x in ["Zoe's", "(iphone),", "new", "york.", "Router"]]
    found = Bias(["iPhone", "New York", "Zoë's", "router"]).respell(words)
    assert " ".join(word.text for word in found) == "Zoë's (iPhone), New York. Router"


def test_a_hotword_does_not_rewrite_the_ordinary_word_that_it_spells():
    text = "Will we forget it? IT will, und die apple"
    words = [Word(x, 0, 1) for x in f"{text} kubernetes".split()]
    found = Bias(["IT", "Will", "DIE", "Apple", "Kubernetes"]).respell(words)
    assert " ".join(word.text for word in found) == f"{text} Kubernetes"


@pytest.mark.release
@pytest.mark.parametrize(
    ("model", "name", "word", "boost"),
    [  # No near ties, which processors round differently: these hold under a dither of 1e-5.
        ("english", "confbridge-begin-glorious-c", "arrives", 2.0),
        ("english-transducer", "confbridge-begin-glorious-a", "glorius", 1.0),  # spelled as a name
        ("prompts", "conf-otherinparty", "participants", 1.0),
    ],
)
def test_each_kind_of_model_finds_a_listed_word_and_keeps_its_own(
    model, name, word, boost, prompt, tmp_path
):
    (tmp_path / "text.txt").write_text("The weather is fine.\nIt rains.\n")
    plain, biased = (
        gossamer.speech.load(model, **options).transcribe(prompt(name), 8000).text.split()
        for options in (
            {},
            {
                "words": [word.title(), "Kubernetes"],
                "domain": tmp_path / "text.txt",
                "boost": boost,
            },
        )
    )
    assert word in set(biased) - set(plain)
    assert {"the", "conference"} <= set(biased)
    assert not {"kubernetes", "weather", "rains"} & set(biased)


def test_an_empty_file_is_refused_with_the_remedy_of_its_kind(tmp_path):
    empty = tmp_path / "empty.txt"
    empty.write_text(" \n\n")
    with pytest.raises(ValueError, match="a name or term on each line"):
        biasing.read_words(empty)
    with pytest.raises(ValueError, match="a sentence of your field on each line"):
        biasing.read_domain(empty)
