"""No command writes its results over a file that it reads."""

from pathlib import Path

import pytest

from gossamer.cli.main import main

TABLE = "text,label\n" + "".join(f"text {n},{'ab'[n % 2]}\n" for n in range(40))


@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("lines.csv", "fit-exciton lines.csv --output ."),
        ("series.csv", "fit-exciton series.csv other.csv --at 4K 9K --output ."),
        ("map.csv", "fit-photocurrent map.csv --output ."),
        ("texts.csv", "suspects texts.csv --words-only --output texts.csv"),
        ("texts.csv", "train ngram --data texts.csv --output link"),
    ],
)
def test_an_input_is_not_overwritten(name, command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    spectrum = "energy (eV),counts\n" + "".join(f"{1.6 + n / 200},{n % 7}\n" for n in range(60))
    content = TABLE if name == "texts.csv" else spectrum
    for path in (name, "other.csv"):
        Path(path).write_text(content)
    Path("link").symlink_to(name)
    assert main(command.split()) == 2
    assert f"{name} would be overwritten, but is read" in capsys.readouterr().err
    assert Path(name).read_text() == content
