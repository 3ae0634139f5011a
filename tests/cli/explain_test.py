"""The commands about texts, from their words to their files."""

import csv
import json
import shutil

import pytest

from gossamer.cli.main import main
from gossamer.language.classification import classifier
from gossamer.language.texts import data


@pytest.mark.release
def test_a_prediction_is_explained(phrases, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    page = tmp_path / "page.html"
    words = ["explain", str(phrases["config"].run), "The soup was awful, and the car was red."]
    assert main([*words, "--top", "2", "--candidates", "2", "--page", str(page)]) == 0
    printed = capsys.readouterr().out
    assert printed.startswith("negative (")
    assert "Supporting training texts" in printed
    assert printed.strip().endswith("page.html")
    assert "gossamer explain" in page.read_text()


@pytest.mark.release
def test_a_file_of_texts_is_explained(phrases, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    texts, output = tmp_path / "texts.txt", tmp_path / "found.jsonl"
    texts.write_text("The soup was awful.\nThe view was superb.\n")
    words = ["explain", str(phrases["config"].run), "--texts", str(texts)]
    assert main([*words, "--output", str(output)]) == 0
    assert capsys.readouterr().out.strip() == str(output)
    found = [json.loads(line) for line in output.read_text().splitlines()]
    assert [(each["label"], each["span"]) for each in found] == [
        ("negative", "awful"),
        ("positive", "superb"),
    ]
    assert found[0]["supporting"][0]["score"] > 0
    for more, message in (
        (["A text."], "give one text, or a file"),
        (["--span", "a"], "of one text"),
    ):
        assert main([*words, *more]) == 2
        assert message in capsys.readouterr().err


@pytest.mark.release
def test_suspects_are_listed_and_written(phrases, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    words = ["suspects", str(phrases["config"].run), "--words-only"]
    table = tmp_path / "mended.csv"
    assert main([*words, "--number", "2", "--folds", "2", "--output", str(table)]) == 0
    printed = capsys.readouterr().out
    assert printed.count(" -> ") == 2
    assert printed.strip().endswith("mended.csv")
    assert table.read_text().startswith("text,label,split,suggested,suspicion,line,")
    assert main([*words, "--relabel", "3"]) == 2
    assert "`--relabel` needs a table to write" in capsys.readouterr().err


@pytest.mark.release
@pytest.mark.parametrize(
    ("option", "message"),
    [
        (["--label", "angry"], "`--label` must be one of negative, positive"),
        (["--span", "superb"], "`span` must stand in the text"),
    ],
)
def test_bad_options_are_told(phrases, tmp_path, monkeypatch, capsys, option, message):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    words = ["explain", str(phrases["config"].run), "The soup was awful."]
    assert main([*words, *option]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.release
def test_a_classifier_of_texts_is_not_scored_as_one_of_images(phrases, capsys):
    assert main(["evaluate", str(phrases["config"].run)]) == 2
    assert "is a text classifier; its accuracy is in result.json" in capsys.readouterr().err


@pytest.mark.release
def test_only_the_run_of_a_packed_classifier_knows_its_table(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    table = tmp_path / "some-user/complaints.csv"
    table.parent.mkdir()
    with table.open("w", newline="") as file:
        rows = [(x.text, x.label) for x in data.make_phrases(60)]
        csv.writer(file).writerows([("text", "label"), *rows])
    monkeypatch.chdir(table.parent)
    options = "--model.size 4 --model.heads 1 --model.hidden 4 --model.layers 1 --optimizer.steps 2"
    command = f"train classifier --data {table.name} {options} --variants 1 --variant-spacing 1"
    assert main([*command.split(), "--run", str(tmp_path / "run")]) == 0
    monkeypatch.chdir(tmp_path)
    assert classifier.load("run").corpus == str(table.resolve())

    shutil.copy(f"run/{classifier.PACKED}", "alone.safetensors")
    content = (tmp_path / "alone.safetensors").read_bytes()
    for name in (b"some-user", b"complaints"):
        assert name not in content
        assert name.hex().encode() not in content
    explain = ["explain", "alone.safetensors", "The soup was awful."]
    for words in (explain, ["suspects", "alone.safetensors"]):
        assert main(words) == 2
        assert "only its run knows its table" in capsys.readouterr().err
    assert main([*explain, "--data", str(table.relative_to(tmp_path))]) == 0


def test_without_a_run_it_is_told_how_to_make_one(tmp_path, capsys):
    assert main(["explain", str(tmp_path), "A text."]) == 2
    assert (
        "there is no such file; train a model with `gossamer train classifier`"
        in capsys.readouterr().err
    )


@pytest.mark.slow
def test_an_unknown_corpus_is_told(tmp_path, capsys):
    words = ["train", "classifier", "--data", "imdb", "--run", str(tmp_path / "run")]
    assert main(words) == 2
    assert "no corpus 'imdb'" in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


@pytest.mark.release
def test_escapes_are_shown_and_formulas_stay_text(phrases, odd_folder, monkeypatch, capsys):
    monkeypatch.setenv("GOSSAMER_CACHE", str(odd_folder / "cache"))
    corpus, names = phrases["corpus"], ("=2+2", "@\x1b[5m")
    rows = [
        (f"+ {text.text} \x1b[2J", names[text.label], split)
        for split in ("train", "test")
        for text in getattr(corpus, split)
    ]
    table, mended = odd_folder / "odd.csv", odd_folder / "mended.csv"
    with table.open("w", newline="") as file:
        csv.writer(file).writerows([("text", "label", "split"), *rows])
    model = phrases["model"]._replace(corpus=str(table), classes=names, texts="")
    (odd_folder / "config.json").write_text(json.dumps({"corpus": str(table)}))
    classifier.save(odd_folder / classifier.PACKED, model)
    assert main(["suspects", str(odd_folder), "--words-only", "--output", str(mended)]) == 0
    assert main(["explain", str(odd_folder), "\x07 awful", "--top", "2", "--candidates", "2"]) == 0
    printed = capsys.readouterr().out
    assert printed.replace("\n", "").isprintable()
    assert r"@\x1b[5m" in printed
    with mended.open(newline="") as file:
        assert {cell[0] for row in list(csv.reader(file))[1:] for cell in row[:2]} == {"'"}
    assert sorted((x.text, x.label, x.split) for x in data.read_table(mended)) == sorted(rows)
