import re

import numpy as np
import pytest

from gossamer.cli.main import main
from gossamer.speech.graphs import arpa


@pytest.mark.slow
def test_a_pruned_model_is_smaller_and_predicts_as_printed(tmp_path, capsys):
    lines = [f"{a} and {b}" for a in ("tea", "milk", "rum") for b in ("rice", "fish", "a bun")] * 2
    lines += [f"we had {line}" for line in lines] + [f"{line} please" for line in lines]
    (tmp_path / "text.txt").write_text("\n".join(lines))
    words = ["train", "ngram", "--data", str(tmp_path / "text.txt"), "--output"]
    found = []
    for name, options in {"whole": [], "small": ["--prune", "1e-2"]}.items():
        assert main([*words, str(tmp_path / f"{name}.arpa"), *options]) == 0
        number = re.search(r", (\d+) n-grams; held out: perplexity", capsys.readouterr().out)
        assert number is not None
        model = arpa.read_arpa(tmp_path / f"{name}.arpa")
        assert len(model.parents) - 1 == int(number[1])
        found.append(int(number[1]))
    assert found[1] < found[0]
    assert main([*words, str(tmp_path / "a.arpa"), "--prune", "-1"]) == 2
    assert "`threshold` must be at least 0" in capsys.readouterr().err


def test_rare_words_are_left_out(tmp_path, capsys):
    (tmp_path / "text.txt").write_text("\n".join(["no tea", "tea for two", "more tea", "two"]))
    words = ["train", "ngram", "--data", str(tmp_path / "text.txt")]
    words += ["--output", str(tmp_path / "a.arpa"), "--min-count"]
    assert main([*words, "2"]) == 0
    assert arpa.read_arpa(tmp_path / "a.arpa").words[3:] == ("tea", "two")
    assert main([*words, "9"]) == 2
    assert "`--min-count 9` leaves no word" in capsys.readouterr().err


def test_few_sentences_are_mixed_with_many(tmp_path, capsys):
    (tmp_path / "many.txt").write_text(
        "\n".join(f"the {x} and the {y}" for x in "abc" for y in "abc")
    )
    (tmp_path / "few.txt").write_text("\n".join(["press a", "press b", "press the c"]))
    words = ["train", "ngram", "--output"]
    assert main([*words, str(tmp_path / "many.arpa"), "--data", str(tmp_path / "many.txt")]) == 0
    words += [str(tmp_path / "mixed.arpa"), "--data", str(tmp_path / "few.txt")]
    alone = arpa.read_arpa(tmp_path / "many.arpa")
    assert main([*words, "--mix", str(tmp_path / "many.arpa")]) == 0
    assert re.search(r"many.arpa has a share of 0\.\d", capsys.readouterr().out)
    mixed = arpa.read_arpa(tmp_path / "mixed.arpa")
    assert set(mixed.words) == {*alone.words, "press"}
    assert mixed.perplexity(["the a"]).value < 100


@pytest.mark.slow
def test_several_models_are_mixed_with_their_shares(tmp_path):
    def train(name, *options):
        (tmp_path / name).write_text(f"say {name}\nsay {name} again\nnow say {name}\n")
        words = ["train", "ngram", "--data", str(tmp_path / name), *map(str, options)]
        assert main([*words, "--output", str(tmp_path / f"{name}.arpa")]) == 0
        return arpa.read_arpa(tmp_path / f"{name}.arpa")

    def probability(model, word):
        return np.exp(model.score([f"say {word}"])[0][1])

    alone = {name: probability(train(name), name) for name in ("one", "two", "three")}
    others = tmp_path / "two.arpa", tmp_path / "three.arpa"
    mixed = train("one", "--mix", *others, "--mix-weight", 0.3, 0.1)
    for name, share in zip(alone, (0.6, 0.3, 0.1), strict=True):
        # ARPA files have about six digits.
        assert probability(mixed, name) == pytest.approx(share * alone[name], rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", ["0.5", "0.5 --mix a b", "0.5 0.5 --mix a b", "0.5 0 --mix a b", "nan --mix a"]
)
def test_shares_that_do_not_fit_the_models_are_refused(options, capsys):
    assert main(f"train ngram --output none --mix-weight {options}".split()) == 2
    assert "`--mix-weight` must give each model of `--mix` a positive" in capsys.readouterr().err


def test_every_word_of_a_text_is_in_the_model(tmp_path):
    (tmp_path / "menu.txt").write_text("billing\nsales\nsupport\n")
    words = ["--data", str(tmp_path / "menu.txt"), "--output", str(tmp_path / "menu.arpa")]
    assert main(["train", "ngram", *words]) == 0
    model = arpa.read_arpa(tmp_path / "menu.arpa")
    assert model.log_prob("billing") == pytest.approx(model.log_prob("sales"))
    assert "billing" in model.ids
