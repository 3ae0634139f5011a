"""A table is judged without a training, and comes back whole."""

import csv

import pytest

from gossamer.cli.main import main
from gossamer.language.texts import data

OTHER = {"positive": "negative", "negative": "positive"}
PHRASES = data.make_phrases(400)
WRONG = range(0, 400, 21)


def review(folder, header, rows, *options):
    with (folder / "a.csv").open("w", newline="") as file:
        csv.writer(file).writerows([header, *rows])
    words = ["suspects", str(folder / "a.csv"), "--words-only", "--output", str(folder / "b.csv")]
    assert main([*words, *options]) == 0
    with (folder / "b.csv").open(newline="") as file:
        return sorted(csv.DictReader(file), key=lambda row: int(row["line"]))


@pytest.fixture
def rows():
    return [
        [x.name, x.text, OTHER[x.label] if i in WRONG else x.label] for i, x in enumerate(PHRASES)
    ]


def test_every_row_is_judged_and_keeps_its_cells(tmp_path, rows, capsys):
    rows += [["rare", "The soup was stale.", "single"], ["open", "Who knows.", ""]]
    rows += [["twice", PHRASES[1].text.upper(), OTHER[PHRASES[1].label]]]
    found = review(tmp_path, ["ID", "Sentence", "label"], rows, "--relabel", "30")
    assert [[row["ID"], row["Sentence"]] for row in found] == [row[:2] for row in rows]
    assert [row["relabeled_from"] or row["label"] for row in found] == [row[2] for row in rows]
    assert [row["ID"] for row in found if not row["suspicion"]] == ["open"]
    assert [found[i]["label"] for i in WRONG] == [PHRASES[i].label for i in WRONG]
    assert found[400]["label"] == "single"
    conflicts = {row["line"]: row["conflicts_with"] for row in found if row["conflicts_with"]}
    assert conflicts == {"3": "404", "404": "3"}
    assert "in line 404" in capsys.readouterr().out
    again = review(tmp_path, found[0], [row.values() for row in found])
    assert list(again[0]) == list(found[0])


def test_rows_for_evaluation_keep_their_labels(tmp_path, rows):
    rows = [[*row, phrase.split] for row, phrase in zip(rows, PHRASES, strict=True)]
    found = review(tmp_path, ["suggested", "text", "label", "split"], rows, "--relabel", "30")
    assert {row["split"] for row in found if row["relabeled_from"]} == {"train"}
    assert float(found[0]["suspicion"]) > 0
    assert (found[0]["suggested"], found[0]["review_suggested"]) == ("phrase-0", PHRASES[0].label)


@pytest.mark.parametrize(
    ("options", "message"), [([], "none.csv"), (["--output", "b.xlsx"], "must be a .csv or .tsv")]
)
def test_refusals(tmp_path, capsys, options, message):
    assert main(["suspects", str(tmp_path / "none.csv"), *options]) == 2
    assert message in capsys.readouterr().err
