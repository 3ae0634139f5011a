"""Tables as people have them give the same texts and classes."""

import gzip
import json

import openpyxl
import pyarrow.parquet
import pytest

from gossamer.language.config import Columns
from gossamer.language.texts import data
from gossamer.language.translation import parallel

ROWS = [
    {"id": 7, "Sentence": 'Fine, "really".\n很棒', "label": 1, "split": "Train"},
    {"id": None, "Sentence": "NA", "label": 0, "split": "train"},
    {"id": 9, "Sentence": "So so.", "label": 1, "split": "validation"},
    {"id": 10, "Sentence": "Who knows.", "label": -1, "split": "test"},
]


def save(path, rows):
    lines = "".join(json.dumps(row) + "\r\n" for row in rows)
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
    elif path.suffix == ".xlsx":
        book = openpyxl.Workbook()
        book.active.append(["Notes on the data"])
        sheet = book.create_sheet("Reviews")
        for cells in ([], rows[0], *(row.values() for row in rows)):
            sheet.append(list(cells))
        book.save(path)
    elif path.suffix == ".gz":
        path.write_bytes(gzip.compress(lines.encode()))
    else:
        path.write_text(
            json.dumps(rows, indent=1) if path.suffix == ".json" else lines, "utf-8-sig"
        )
    return path


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize("suffix", ["jsonl", "json", "jsonl.gz", "parquet", "xlsx"])
def test_formats(tmp_path, suffix, capsys):
    path = save(tmp_path / f"a.{suffix}", ROWS)
    assert [row[1:] for row in data.read_table(path)] == [
        ('Fine, "really".\n很棒', "1", "train"),
        ("NA", "0", "train"),
        ("So so.", "1", "dev"),
    ]
    told = capsys.readouterr().err
    assert "'Sentence' is the text; not used: 'id'" in told
    assert "without a label are left out: 1" in told
    assert data.read_texts(path) == [row["Sentence"] for row in ROWS]
    path.write_bytes(path.read_bytes()[:-20])
    with pytest.raises(ValueError, match=rf"a\.{suffix}.*(damaged|not JSON|cannot be read)"):
        data.read_table(path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("written", "columns", "expected", "remark"),
    [
        ("1 1 1.0 0.0 0.0 0", {}, "1 1 1 0 0 0", "'1.0' as '1'"),
        ("Good good bad good", {}, "good good bad good", "'Good' as 'good'"),
        ("A a A", {"exact_labels": True}, "A a A", ""),
        ("1.1 1.10 01 1 1.000 1", {}, "1.1 1.10 01 1 1.000 1", ""),
        ("-1 1 -1", {}, "-1 1 -1", ""),
        ("-1 0 1 1", {}, "-1 0 1 1", "-1 is a class"),
        ("-1.0 0 1 1", {"no_label": "-1"}, "0 1 1", "the first in line 1"),
        ("good -1 bad bad", {}, "good bad bad", "the first in line 2"),
        ("good bad ugly", {}, "good bad ugly", "cannot be learned: ['ugly']"),
    ],
)
def test_labels(tmp_path, capsys, written, columns, expected, remark):
    rows = [{"text": "A text.", "label": label, "split": "train"} for label in written.split()]
    rows[-1]["split"] = "test"
    found = data.read_table(save(tmp_path / "a.jsonl", rows), Columns(**columns))
    assert [row.label for row in found] == expected.split()
    told = capsys.readouterr().err
    assert remark in told if remark else not told


@pytest.mark.parametrize(
    ("header", "columns", "text"),
    [
        ("text;text_pair;label;split", {}, "a [SEP] b"),
        ("text;text_pair;label;split", {"pair": ""}, "a"),
        ("hypothesis;premise;class;split", {}, "b [SEP] a"),
        ("text;Body;Stars;Fold", {"text": "body", "label": "STARS", "split": "Fold"}, "b"),
    ],
)
def test_columns(tmp_path, header, columns, text):
    path = tmp_path / "a.csv"
    path.write_text(f"{header}\na;b;x;train\nc;d;y;train\ne;f;x;test\n")
    assert data.read_table(path, Columns(**columns))[0] == ("line-2", text, "x", "train")
    assert data.read_texts(path, Columns(**columns))[0] == text
    with pytest.raises(ValueError, match=r"other is not among .* `--columns.pair`"):
        data.read_table(path, Columns(**columns | {"pair": "other"}))


def test_unlabeled_test_texts_alone_have_a_remedy(tmp_path):
    rows = [{"text": f"Text {i}", "label": i % 2, "split": "train"} for i in range(40)]
    path = save(tmp_path / "a.jsonl", [*rows, {"text": "More", "label": -1, "split": "test"}])
    with pytest.raises(ValueError, match=r"--columns.split '' --columns.no-label -1"):
        data.read_table(path)
    assert len(data.read_table(path, Columns(split="", no_label="-1"))) == 40


def test_a_list_of_texts_may_begin_with_the_name_of_a_column(tmp_path):
    (tmp_path / "a.txt").write_text("Question, please\nYes, do\n")
    assert data.read_texts(tmp_path / "a.txt") == ["Question, please", "Yes, do"]


@pytest.mark.slow
def test_translations_in_nested_columns(tmp_path):
    rows = [{"translation": {"de": "Ja", "en": "Yes"}, "split": "validation"}]
    path = save(tmp_path / "a.parquet", rows)
    names = {"source": "translation.en", "target": "translation.de"}
    assert parallel.read_table(path, names) == [("Yes", "Ja", "dev")]
    with pytest.raises(ValueError, match=r"translation.de.*`--data.source-column`"):
        parallel.read_table(path)
