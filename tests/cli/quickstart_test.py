"""``gossamer quickstart``, with a narrow network and few steps; one test runs it whole."""

import re
import socket
from pathlib import Path

import jax
import pytest

from gossamer.cli._quickstart import training
from gossamer.cli.main import main

FOLDER = Path("runs/quickstart")


@pytest.fixture(autouse=True)
def offline(home, monkeypatch):
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("a connection was made"))


@pytest.fixture
def shrink(monkeypatch):
    """Keeps the methods at some places of the list, each of which takes seconds to compile."""
    list_methods, draw_weights = training.list_methods, training.draw_weights.__wrapped__

    def shrink(*places):
        # A new function, since JAX keeps the trace of the old one, with its sizes.
        monkeypatch.setattr(training, "draw_weights", jax.jit(lambda key: draw_weights(key)))
        monkeypatch.setattr(training, "HIDDEN_UNITS", 16)
        monkeypatch.setattr(training, "STEPS", 30)
        monkeypatch.setattr(training, "list_methods", lambda: [list_methods()[x] for x in places])

    return shrink


def read_table(printed):
    """The accuracy in percent, the bytes sent and the bytes of the file, by method."""
    rows = re.findall(r"(?m)^(\w.*?) +([\d.]+)% +([\d,]+) +[\d.]+% +([\d,]+)$", printed)
    return {name: [float(cell.replace(",", "")) for cell in cells] for name, *cells in rows}


def test_it_trains_reports_and_transcribes(shrink, capsys):
    shrink(0, 1)
    assert main(["quickstart"]) == 0
    printed = capsys.readouterr()
    table = read_table(printed.out)
    assert list(table) == ["dense", "ScaleCom"]
    accuracy, sent, size = table["dense"]
    assert accuracy > 50  # guessing gets 10
    assert sent == 1.5 * 4 * (785 * 16 + 17 * 10)  # an all-reduce of four sends 2 * 3 / 4 of all
    assert size == (FOLDER / "dense.msgpack").stat().st_size
    assert "30 of 30 steps" in printed.err
    assert "gossamer demo" in printed.out.partition("What to try next")[2]

    page = (FOLDER / "report.html").read_text(encoding="utf-8")
    assert f"<td>{accuracy}%</td><td>{sent:,.0f}</td>" in page
    assert "data:image/png" in page
    for text in (printed.out, page):
        assert "please enter your password" in text


@pytest.mark.release
def test_it_runs_again_but_spares_what_the_user_has_changed(shrink, capsys):
    shrink(0)
    assert main(["quickstart"]) == 0
    first = capsys.readouterr().out
    assert main(["quickstart"]) == 0
    assert capsys.readouterr().out == first

    (FOLDER / "dense.msgpack").write_text("mine")
    assert main(["quickstart"]) == 2
    (line,) = capsys.readouterr().err.splitlines()  # so nothing was trained
    assert "dense.msgpack: not replaced" in line
    assert (FOLDER / "dense.msgpack").read_text() == "mine"


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
def test_the_whole_command_shows_what_its_notes_say(capsys):
    assert main(["quickstart"]) == 0
    dense, scalecom, gossip, four_bits = read_table(capsys.readouterr().out).values()
    for accuracy, _, _ in (dense, scalecom, gossip, four_bits):
        assert accuracy > 82  # dense training's 86, less twice the 1.5 points of chance, and one
    assert four_bits[1] < scalecom[1] < dense[1] / 50
    assert dense[1] / 2 < gossip[1] < dense[1]
    assert four_bits[2] < dense[2] / 6
