import pytest

from gossamer.speech.decoding.biasing import read_words


@pytest.fixture
def read(tmp_path):
    def write_and_read(text):
        (tmp_path / "names.txt").write_text(text, encoding="utf-8")
        return read_words(tmp_path / "names.txt")

    return write_and_read


@pytest.mark.parametrize(
    "text",
    [
        "Kubernetes\nAcme Widgets\n",
        "Kubernetes, Acme Widgets\n",
        "Kubernetes;Acme Widgets;\r\n",
        '"Kubernetes",\n"Acme Widgets"',
        "# products\nKubernetes  # a tool\n\n// firms\nAcme Widgets\n",
        '[\n  "Kubernetes",\n  "Acme Widgets"\n]\n',
    ],
)
def test_a_list_is_read_as_it_is_meant(read, text):
    assert read(text) == ["Kubernetes", "Acme Widgets"]


def test_signs_within_an_entry_stay(read):
    entries = ["C#", "Room #5", "Windows 11", "1,000 Guineas", "John 3:16", "[Ad]venture"]
    assert read("\n".join([*entries, '"Acme, Inc."'])) == [*entries, "Acme, Inc."]


@pytest.mark.parametrize(
    "text",
    [
        "Kubernetes :3.0\nAcme Widgets\t2\n",
        "Kubernetes:2, Acme Widgets:1.5",
        "word,weight\nKubernetes,2\nAcme Widgets,10\n",
        "word;weight\nKubernetes;1,5\nAcme Widgets;2,5\n",
        "Kubernetes;1,5\nAcme Widgets\n",
        "Begriff,Gewicht\nKubernetes,1,5\nAcme Widgets,2\n",
        "weight,word\n1.5,Kubernetes\n2.5,Acme Widgets\n",
        "1.5\tKubernetes\n2.5\tAcme Widgets\n",
        '"word","weight"\n"Kubernetes","1.5"\n"Acme Widgets","2.5"\n',
        "\tName\tBoost\tKind\n0\tKubernetes\t2\ttool\n1\tAcme Widgets\n",
        "| Term | Weight |\n|---|---|\n| Kubernetes | 2 |\n| Acme Widgets | 3 |\n",
    ],
)
def test_weights_are_no_words(read, text):
    with pytest.warns(UserWarning, match="weights are not used.*--boost"):
        assert read(text) == ["Kubernetes", "Acme Widgets"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("Acme:-3\n", "asks to suppress"),
        ('{"Acme": 2}', "no list of texts"),
        ("weight;word\n-0,5;Acme\n", "'Acme' asks to suppress"),
        ("Acme,firm,2\nKubernetes,tool,3\n", "which column"),
        ("word,weight\nParis, Texas,2\n", "more cells"),
        pytest.param("name " * 30_000, "too long", id="long"),
    ],
)
def test_what_cannot_be_obeyed_is_refused(read, text, message):
    with pytest.raises(ValueError, match=message):
        read(text)


@pytest.mark.parametrize(
    "text",
    [
        "word\nKubernetes\nAcme Widgets\n",
        ",word\n0,Kubernetes\n1,Acme Widgets\n",
        "Phrase\tSoundsLike\nKubernetes\tkoo-ber-net-ees\nAcme Widgets\t\n",
    ],
)
def test_headings_and_other_columns_are_no_words(read, text):
    with pytest.warns(UserWarning, match="is read as a table"):
        assert read(text) == ["Kubernetes", "Acme Widgets"]


@pytest.mark.parametrize(
    "lines",
    [
        ["Washington, D.C."],
        ["Washington, D.C.", "Kubernetes", "July 4, 1776"],
        ["1,3-butadiene", "2,4-D"],
        ["Word", "Excel"],
        ["Boeing", "747"],
    ],
)
def test_a_line_is_an_entry(read, lines):
    assert read("\n".join(lines)) == lines


@pytest.mark.parametrize(
    "lines", [["Smith, John", "Paris, Texas"], ["Veni, vidi, vici", "Caesar", "Rubicon"]]
)
def test_few_commas_belong_to_their_phrases(read, lines):
    with pytest.warns(UserWarning, match="is read as one phrase"):
        assert read("\n".join(lines)) == lines


def test_many_commas_separate_entries(read):
    entries = ["Word", "Excel", "Acme, Inc.", "Teams"]
    assert read("Word, Excel, Acme, Inc.\nTeams") == entries
    assert read("Word, Excel,\nAcme, Inc., Teams") == entries
    with pytest.warns(UserWarning, match="is split at its commas"):
        assert read("Word\nExcel, Acme, Inc., Teams") == entries


@pytest.mark.filterwarnings("ignore:.*(weights are not used|is read as a table)")
@pytest.mark.parametrize(
    "top",
    [
        "Glossary of the ward,\nphrase,weight",
        "Glossary\nof May, by the ward\nphrase,weight",
        "Keywords,\n,\nphrase,weight",
        "Exported: 2026\n\nphrase,weight",
        "Glossary,\nterm,count",
        "Glossar\nBegriff,Gewicht",
    ],
)
def test_a_title_is_no_hotword(read, top):
    with pytest.warns(UserWarning, match="left out above the headings"):
        assert read(f"{top}\nmetoprolol,2\nLake Tahoe,3\n") == ["metoprolol", "Lake Tahoe"]


def test_a_separator_for_excel_is_no_hotword(read):
    with pytest.warns(UserWarning, match="weights are not used"):
        assert read("sep=;\nphrase;weight\nmetoprolol;2\n") == ["metoprolol"]


@pytest.mark.filterwarnings("ignore:.*is read as a table")
def test_a_single_column_has_a_title_only_above_an_empty_line(read):
    assert read("loan\nterm\nyield\n") == ["loan", "term", "yield"]
    with pytest.warns(UserWarning, match="left out above the headings: 'Glossary'"):
        assert read("Glossary\n\nterm\nyield\n") == ["yield"]


def test_rows_above_the_headings_are_refused(read):
    with pytest.raises(ValueError, match="'Acme,2' looks like a row; move the headings"):
        read("Acme,2\nphrase,weight\nZeiss,3\n")


def test_a_table_without_a_header_is_told_that_it_needs_one(read):
    with pytest.raises(ValueError, match="without a header, and needs one"):
        read("Acme,firm,2\nKubernetes,tool,3\n")
    with pytest.warns(UserWarning, match="if it is a table, it needs a header"):
        assert len(read("Acme\tfirm\nKubernetes\ttool\n")) == 4
