"""A table is judged without a training, and comes back whole."""

import csv
import json
import random
import re
import tracemalloc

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


@pytest.mark.slow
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


@pytest.mark.slow
def test_rows_for_evaluation_keep_their_labels(tmp_path, rows):
    rows = [[*row, phrase.split] for row, phrase in zip(rows, PHRASES, strict=True)]
    found = review(tmp_path, ["suggested", "text", "label", "split"], rows, "--relabel", "30")
    assert {row["split"] for row in found if row["relabeled_from"]} == {"train"}
    assert float(found[0]["suspicion"]) > 0
    assert (found[0]["suggested"], found[0]["review_suggested"]) == ("phrase-0", PHRASES[0].label)


@pytest.mark.slow
def test_the_wrong_labels_are_counted(tmp_path, rows, capsys):
    review(tmp_path, ["ID", "text", "label"], rows)
    count = re.search(r"probably wrong: about (\d+) of 400", capsys.readouterr().err)
    assert len(WRONG) / 2 <= int(count[1]) <= 1.2 * len(WRONG)


@pytest.mark.release
def test_one_long_text_does_not_pad_the_others(tmp_path, rows):
    review(tmp_path, ["ID", "text", "label"], rows)  # which imports all
    rows[0][1] = "word " * 20_000
    tracemalloc.start()
    review(tmp_path, ["ID", "text", "label"], rows)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 40e6  # 400 texts of that length would take 160 MB


@pytest.mark.slow
@pytest.mark.parametrize("spell", [json.dumps, ", ".join])
def test_several_labels_are_judged_one_by_one(spell, tmp_path):
    sets = [[x.label, *["food"] * ("soup" in x.text or "coffee" in x.text)] for x in PHRASES]
    lacking = [i for i, labels in enumerate(sets) if len(labels) == 2][:40:10]
    cells = [spell(x[:1] if i in lacking else x[:: (-1) ** i]) for i, x in enumerate(sets)]
    rows = [[x.text, cell] for x, cell in zip(PHRASES, cells, strict=True)]
    found = review(tmp_path, ["text", "labels"], rows, "--relabel", "30")
    assert [i for i, row in enumerate(found) if float(row["suspicion"]) > 0] == lacking
    for i in lacking:
        assert set(re.findall(r"\w+", found[i]["labels"])) == set(sets[i])


@pytest.mark.slow
def test_a_comma_in_the_name_of_a_class_parts_nothing(tmp_path, rows):
    names = {"positive": "good, or fine", "negative": "bad, or worse"}
    found = review(tmp_path, ["text", "label"], [[text, names[x]] for _, text, x in rows])
    assert {row["suggested"] for row in found} == set(names.values())


@pytest.mark.slow
@pytest.mark.parametrize("mark", [".", ","])
def test_ratings_are_refused_in_one_message(tmp_path, capsys, mark):
    rows = [[x.text, f"{1 + i / 100:.2f}".replace(".", mark)] for i, x in enumerate(PHRASES)]
    with (tmp_path / "a.csv").open("w", newline="") as file:
        csv.writer(file).writerows([["text", "label"], *rows])
    assert main(["suspects", str(tmp_path / "a.csv")]) == 2
    (message,) = capsys.readouterr().err.splitlines()
    assert "look like numbers, not classes" in message


@pytest.mark.slow
@pytest.mark.parametrize(
    ("label", "options", "remarks"),
    [
        (lambda i: i % 5 + 1, [], []),  # stars
        (lambda i: i % 30, [], []),  # numbered classes
        (lambda i: 1 + i % 30 / 10, [], ["look like numbers"]),
        (lambda i: i % 50 / 10, ["--columns.exact-labels"], ["too rare"]),
    ],
)
def test_numbers_that_may_be_classes_are_judged(tmp_path, capsys, label, options, remarks):
    rows = [[x.text, label(i)] for i, x in enumerate(PHRASES[:80])]
    review(tmp_path, ["text", "label"], rows, *options)
    assert re.findall("look like numbers|too rare", capsys.readouterr().err) == remarks


def test_a_classifier_of_transformers_is_not_needed(tmp_path, capsys):
    for name in "config.json", "model.safetensors":
        (tmp_path / name).touch()
    assert main(["suspects", str(tmp_path)]) == 2
    assert "give its table of texts" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"), [([], "none.csv"), (["--output", "b.xlsx"], "must be a .csv or .tsv")]
)
def test_refusals(tmp_path, capsys, options, message):
    assert main(["suspects", str(tmp_path / "none.csv"), *options]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.slow
def test_the_judges_are_compared_with_the_commonest_label(tmp_path, rows, capsys):
    found = review(tmp_path, ["ID", "text", "label"], rows)
    agreed = sum(float(row["suspicion"]) < 0 for row in found)
    commonest = max(sum(row[2] == label for row in rows) for label in OTHER)
    shares = re.search(r"agree with (\S+) of the labels; .* gives (\S+)\.", capsys.readouterr().err)
    assert shares.groups() == (f"{agreed / 400:.1%}", f"{commonest / 400:.1%}")


@pytest.mark.slow
@pytest.mark.parametrize("classes", [("yes", "no"), ("a", "b", "a, b")])
def test_labels_that_words_do_not_tell_are_neither_counted_nor_changed(tmp_path, capsys, classes):
    labels = random.Random(0).choices(classes, k=len(PHRASES))
    rows = [[x.text, label] for x, label in zip(PHRASES, labels, strict=True)]
    found = review(tmp_path, ["text", "label"], rows, "--relabel", "100")
    assert [row["label"] for row in found] == labels
    told = capsys.readouterr().err
    assert "Leave out `--words-only`" in told
    assert told.endswith("Labels that are probably wrong: unknown.\nLabels changed: 0.\n")


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("classes", [("other", "complaint"), ("mail", "mail, complaint")])
@pytest.mark.parametrize("num_cues", [2, 0])
def test_unbalanced_classes_get_an_estimate_unless_judged_by_chance(
    tmp_path, capsys, classes, num_cues
):
    draw = random.Random(0)
    fillers = ["".join(draw.choices("abcdefghiklmnop", k=6)) for _ in range(60)]
    cues = ["thanks", "hello", "price"], ["broken", "refund", "late"]
    rows, num_flipped = [], 0
    for _ in range(1000):
        is_complaint, is_flipped = draw.random() < 0.06, draw.random() < 0.1
        words = draw.sample(fillers, 6) + draw.sample(cues[is_complaint], num_cues)
        rows.append([" ".join(words), classes[is_complaint ^ is_flipped]])
        num_flipped += is_flipped
    review(tmp_path, ["text", "label"], rows)
    told = capsys.readouterr().err
    if num_cues:
        assert "The classes are unbalanced" in told
        # Confident learning counts the texts above a mean probability, so at least about half.
        estimate = int(re.search(r"probably wrong: about (\d+)", told)[1])
        assert num_flipped / 2 <= estimate <= num_flipped
    else:
        assert "probably wrong: unknown" in told
