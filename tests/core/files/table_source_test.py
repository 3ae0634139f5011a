"""Texts, recordings, spectra and maps: a table gives the same, however it was saved."""

import datetime
import re
import tracemalloc
import unicodedata
import zipfile

import openpyxl
import pyarrow
import pyarrow.parquet
import pytest

from gossamer.core.files import table_file
from gossamer.core.guards import limits
from gossamer.language.texts import data
from gossamer.language.translation import parallel
from gossamer.physics.excitons import read_map, read_spectra
from gossamer.speech.corpora import manifest_file

TEXTS = [
    ("text", "label", "split"),
    ("#1 café in town", "pos", "train"),
    ("# of stars: none", "nég", "train"),
    ("dull", "nég", "test"),
]
PAIRS = [("source", "target", "split"), ("#tea", "thé", "train"), ("summer", "été", "dev")]
RECORDINGS = [("audio", "text", "start", "end"), ("#1.wav", "un été", 1.5, 63.2)]
SPECTRUM = [("energy (eV)", "absorption"), (1.7, 0.1), (1.8, 0.4), (1.9, 0.2)]
POINTS = [(bias, energy, bias + energy) for bias in (0, 0.5, 1, 1.5) for energy in (1.8, 1.85, 1.9)]
MAP = [("bias (V)", "energy (eV)", "photocurrent"), *POINTS]
MATRIX = [("energy (eV)", 0, 0.5, 1, 1.5), (1.8, 3, 1, 4, 1), (1.85, 5, 9, 2, 6), (1.9, 5, 3, 5, 8)]


def texts_of(path):
    return [row[1:] for row in data.read_table(path)]


def recordings_of(path):
    rows = manifest_file.read(path, language="fr", split_seed=0)
    return [(row.name, row.text, row.start, row.end) for row in rows]


def spectrum_of(path):
    (spectrum,) = read_spectra(path).spectra
    return spectrum.photon_energy.tolist(), spectrum.values.tolist()


def map_of(path):
    measured = read_map(path)
    return measured.photon_energy.tolist(), measured.bias.tolist(), measured.current.tolist()


KINDS = {
    "texts": (texts_of, TEXTS),
    "pairs": (parallel.read_table, PAIRS),
    "recordings": (recordings_of, RECORDINGS),
    "spectrum": (spectrum_of, SPECTRUM),
    "map": (map_of, MAP),
    "matrix": (map_of, MATRIX),
}


def as_text(rows, separator=","):
    return "".join(separator.join(map(str, row)) + "\n" for row in rows)


def save(path, content):
    """Writes a text, or a workbook of sheets by title; "old" is hidden, and the last is active."""
    if isinstance(content, str):
        path.write_text(content, encoding="utf-8")
        return path
    book = openpyxl.Workbook()
    book.remove(book.active)
    for title, rows in content.items():
        sheet = book.create_sheet(title)
        sheet.sheet_state = "hidden" if title == "old" else "visible"
        for row in rows:
            sheet.append(row)
    book.active = len(content) - 1
    book.save(path)
    return path


def with_remarks(rows):
    return [(*rows[0], "remark"), (*rows[1], "lamp changed"), *((*row, "ok") for row in rows[2:])]


WAYS = {
    "sep=;": lambda rows: "sep=;\n" + as_text(rows, ";"),
    "sep=|": lambda rows: "sep=|\r\n" + as_text(rows, "|"),
    "title": lambda rows: "Results of March\n\n" + as_text(rows),
    "title with a comma": lambda rows: 'Results, "final\n' + as_text(rows),
    "title with bars": lambda rows: "Results | March | final\n" + as_text(rows),
    "title like a column": lambda rows: "Transcript\n\n" + as_text(rows),
    "title in cells": lambda rows: "Exported;2026-03-01\n;\n" + as_text(rows, ";"),
    "comment": lambda rows: "# exported 2026-03-01\n" + as_text(rows),
    "comment below": lambda rows: as_text([*rows[:2], ["# second day"], *rows[2:]], "\t"),
    "comment as wide as a row": lambda rows: as_text(
        [*rows[:2], ["# second day", *[" and more"] * (len(rows[0]) - 1)], *rows[2:]]
    ),
    "commented header": lambda rows: "# " + as_text(rows),
    "remarks": lambda rows: as_text(with_remarks(rows)),
    "error cells": lambda rows: as_text([*rows, ["#N/A"] * 2 + [""] * (len(rows[0]) - 2)]),
    "decomposed": lambda rows: unicodedata.normalize("NFD", as_text(rows)),
    "workbook": lambda rows: {"data": rows},
    "workbook with a title": lambda rows: {
        "data": [("Results of March",), (), *((None, *row) for row in rows)]
    },
    "hidden sheet": lambda rows: {"old": rows[:-1], "current": rows, "notes": [("None.",)]},
    "active sheet": lambda rows: {"draft": rows[:-1], "current": rows},
}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", KINDS)
def test_each_way_of_saving_gives_the_clean_result(tmp_path, kind, way):
    read, rows = KINDS[kind]
    clean = read(save(tmp_path / "clean.csv", as_text(rows)))
    assert read(save(tmp_path / "saved", WAYS[way](rows))) == clean


def test_texts_that_begin_with_a_hash_are_rows(tmp_path, capsys):
    path = save(
        tmp_path / "a.csv", "Reviews\n" + as_text(TEXTS) + "# the end, at last, yes, truly\n"
    )
    assert texts_of(path) == TEXTS[1:]
    told = capsys.readouterr().err
    assert "left out above the header: line 1." in told
    assert "left out as comments: line 6." in told


def test_a_row_is_no_comment_where_spaces_follow_all_separators(tmp_path, capsys):
    assert texts_of(save(tmp_path / "a.csv", as_text(TEXTS, ", "))) == TEXTS[1:]
    assert "read as rows, not as comments" in capsys.readouterr().err


@pytest.mark.slow
def test_a_workbook_with_only_hidden_cells_is_refused(tmp_path):
    with pytest.raises(ValueError, match="only hidden sheets hold anything"):
        texts_of(save(tmp_path / "a.xlsx", {"old": TEXTS, "empty": []}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([TEXTS[3], *TEXTS], "line 1 looks like a row; move the header, line 2"),
        ([*TEXTS, ["#blessed"]], "line 5 has 1 cells"),
        ([*TEXTS, ["# of stars: two", "pos"]], "line 5 has 2 cells"),
        ([*TEXTS, ["odd", "pos", "#N/A"]], "line 5 has the split '#n/a'"),
        ([["Reviews"], ["text", "stars"]], r"label is not among \['text', 'stars'\]"),
    ],
)
def test_no_row_passes_for_a_title_or_comment(tmp_path, rows, message):
    with pytest.raises(ValueError, match=message):
        texts_of(save(tmp_path / "a.csv", as_text(rows)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row", "note"),
    [
        (("", "other", "train"), "rows without a text are left out: 1, the first in line 5"),
        (("odd", "#N/A", "train"), "rows without a label are left out: 1, the first in line 5"),
        (TEXTS[0], "left out for repeating the header: line 5"),
    ],
)
def test_rows_that_are_left_out_are_named(tmp_path, capsys, row, note):
    assert texts_of(save(tmp_path / "a.xlsx", {"data": [*TEXTS, row]})) == TEXTS[1:]
    assert note in capsys.readouterr().err


def test_both_forms_of_an_accent_are_one_class(tmp_path):
    path = save(tmp_path / "a.csv", as_text([*TEXTS, ("flat", "ne\u0301g", "train")]))
    assert {label for _, label, _ in texts_of(path)} == {"pos", "nég"}


def test_paths_keep_their_accents_and_lines_without_a_text_are_named(tmp_path, capsys):
    path = save(tmp_path / "a.csv", "audio,text\ne\u0301.wav,oui\nb.wav,\n")
    assert recordings_of(path) == [("e\u0301.wav", "oui", None, None)]
    assert "left out for no text: line 3" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "end"),
    [
        ("00:00:01.5", "00:01:03.2"),
        ("00:00:01,500", "1:03.2"),
        ("1,5", "0:01:03.2"),
        (datetime.time(0, 0, 1, 500_000), datetime.timedelta(seconds=63.2)),
    ],
)
def test_clock_times(tmp_path, start, end):
    path = save(tmp_path / "a.xlsx", {"data": [RECORDINGS[0], ("a.wav", "oui", start, end)]})
    assert recordings_of(path) == [("a.wav", "oui", 1.5, 63.2)]


def test_a_list_without_a_usable_line_names_the_cause(tmp_path):
    path = save(tmp_path / "a.tsv", "audio\ttext\tstart\na.wav\thello\t00:00:01:12\n")
    with pytest.raises(ValueError, match=r"line 2: `start` must be .* got '00:00:01:12'"):
        manifest_file.read(path, language="en", split_seed=0, skipped=[])


@pytest.mark.parametrize("cell", ["n/a", "#N/A", "overflow"])
def test_a_damaged_first_row_of_a_spectrum_is_no_header(tmp_path, cell):
    path = save(tmp_path / "a.csv", as_text([SPECTRUM[0], (cell, 0.1), *SPECTRUM[1:]]))
    with pytest.raises(ValueError, match=f"line 2 has '{cell}' where a number belongs"):
        read_spectra(path)


@pytest.mark.parametrize("rows", [MAP, MATRIX])
def test_a_damaged_first_row_of_a_map_is_no_header(tmp_path, rows):
    path = save(tmp_path / "a.csv", as_text([rows[0], ("oops", *rows[1][1:]), *rows[2:]]))
    with pytest.raises(ValueError, match="line 2 has 'oops' where a number belongs"):
        read_map(path)


def test_full_width_digits_and_brackets(tmp_path):
    full_width = {ord(plain): ord(plain) + 0xFEE0 for plain in "0123456789.()"}
    typed = save(tmp_path / "typed.csv", as_text(SPECTRUM).translate(full_width))
    assert spectrum_of(typed) == spectrum_of(save(tmp_path / "clean.csv", as_text(SPECTRUM)))


def test_a_column_is_chosen_by_either_form_of_its_accents(tmp_path):
    name, decomposed = "intensit\u00e9", "intensite\u0301"
    path = save(tmp_path / "a.csv", as_text([("energy (eV)", decomposed), *SPECTRUM[1:]]))
    assert read_spectra(path, column=name).spectra[0].values.tolist() == [0.1, 0.4, 0.2]
    save(path, as_text([(*MAP[0][:2], decomposed), *POINTS]))
    assert read_map(path, column=name).current[0].tolist() == [1.8, 1.85, 1.9]


def test_a_map_that_fails_names_the_columns_that_it_left_out(tmp_path):
    rows = [MAP[0], *((f"{bias} V", *others) for bias, *others in POINTS)]
    with pytest.raises(ValueError, match=r"column 'bias \(V\)' holds words"):
        read_map(save(tmp_path / "a.csv", as_text(rows)))


def test_notes_name_what_measurements_lose(tmp_path):
    path = save(tmp_path / "a.csv", as_text(with_remarks(MAP)))
    assert read_map(path).notes == ["column 'remark' holds words and is not used"]
    rows = [*SPECTRUM, ("#2.0", 0.3), (2.1, "#N/A"), ("mean", 0.2)]
    notes = read_spectra(save(path, as_text(rows))).notes
    assert "left out as comments: line 5" in notes
    assert "left out for no value of 'absorption': line 6" in notes
    assert "left out for beginning with a word: line 7" in notes


LONG_TEXT, COPIES = "a long clause " * 1000, 1000  # 14 MB in all
REPEATED = {
    "dictionary": (LONG_TEXT, None, {}),
    "list": ([LONG_TEXT], None, {}),
    "nested": ({"en": LONG_TEXT}, None, {}),
    "fixed size": (LONG_TEXT.encode(), pyarrow.binary(len(LONG_TEXT)), {}),
    "delta": (LONG_TEXT, None, {"use_dictionary": False, "column_encoding": "DELTA_BYTE_ARRAY"}),
}


@pytest.mark.release
@pytest.mark.parametrize("encoding", REPEATED)
def test_parquet_is_measured_as_it_unpacks(tmp_path, monkeypatch, encoding):
    cell, cell_type, options = REPEATED[encoding]
    path = tmp_path / "a.parquet"
    table = pyarrow.table({"text": pyarrow.array([cell] * COPIES, cell_type)})
    pyarrow.parquet.write_table(table, path, store_schema=False, row_group_size=600, **options)
    assert len(table_file.read(path, [])) == COPIES
    monkeypatch.setattr(limits, "UNPACKED", (1_000_000, 100))
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match="unpacks to more than 100 times"):
            table_file.read(path, [])
        assert tracemalloc.get_traced_memory()[1] < 5e6  # refused before the cells are copied
    finally:
        tracemalloc.stop()


def share_text(source, target, placeholder, text):
    """Copies a workbook; cells with a placeholder refer to one copy of a text, as in Excel."""
    standard = "application/vnd.openxmlformats-officedocument.spreadsheetml"
    listed = (
        f'<Override PartName="/xl/shared.xml" ContentType="{standard}.sharedStrings+xml"/></Types>'
    )
    inline = f't="inlineStr"><is><t>{placeholder}</t></is>'
    schema = "http://schemas.openxmlformats.org/spreadsheetml/2006/main"
    with zipfile.ZipFile(source) as old, zipfile.ZipFile(target, "w", zipfile.ZIP_DEFLATED) as new:
        for name in old.namelist():
            part = re.sub("<Override[^>]*sharedStrings[^>]*>", "", old.read(name).decode())
            new.writestr(name, part.replace(inline, 't="s"><v>0</v>').replace("</Types>", listed))
        new.writestr("xl/shared.xml", f'<sst xmlns="{schema}"><si><t>{text}</t></si></sst>')


@pytest.mark.slow
def test_a_workbook_is_measured_with_each_use_of_a_shared_text(tmp_path, monkeypatch):
    path = tmp_path / "shared.xlsx"
    inline = save(tmp_path / "inline.xlsx", {"data": [["text"], *[["long"]] * COPIES]})
    share_text(inline, path, "long", LONG_TEXT)
    assert table_file.read(path, ["text"])[-1] == (COPIES + 1, {"text": LONG_TEXT.strip()})
    monkeypatch.setattr(limits, "UNPACKED", (1_000_000, 100))
    with pytest.raises(ValueError, match="unpacks to more than 100 times"):
        table_file.read(path, ["text"])
