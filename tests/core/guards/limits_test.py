"""Beyond each limit comes one line, before much is held in memory; within it all is read."""

import gzip
import json
import lzma
import struct
import tracemalloc
from pathlib import Path

import pytest

from gossamer.cli import exciton, spins
from gossamer.core.files import table_file
from gossamer.core.guards import limits
from gossamer.physics.excitons.files import measured_file
from gossamer.physics.spins import crystals
from gossamer.speech import audio
from gossamer.speech.config.run import DataConfig
from gossamer.speech.corpora import manifest_file
from gossamer.speech.graphs import arpa, decoding_graph, lexicon

TB2J = "J_iso\nCell\n3 0 0\n0 3 0\n0 0 9\nFe1 0 0 0 1 1\nExchange\nFe1 Fe1 (1, 0, 0) "
ESPINS = """Begin unit_cell_cart\n1 0 0\n0 1 0\n0 0 1\nEnd unit_cell_cart
Begin atoms_frac\nFe 0 0 0 1\nEnd atoms_frac
Begin jij_parameters\nf1=0,0,0:f2=1,0,0\nEnd jij_parameters"""


def put(name, content):
    Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return name


def bomb(name, letters=b"a"):
    """3 MB that unpack to 3 GB."""
    return put(name, gzip.compress(letters * (2**22 // len(letters))) * 750)


def wave(rate):
    fields = b"RIFF", 36 + 200_000, b"WAVE", b"fmt ", 16, 1, 1, rate, 2 * rate, 2, 16, b"data"
    return put("a.wav", struct.pack("<4sI4s4sIHHIIHH4sI", *fields, 200_000) + b"\1\0" * 100_000)


def read_table(path):
    return table_file.read(path, ["text"])


def read_list(path):
    return manifest_file.read(path, language="en", split_seed=0)


CUT = {"id": "a", "duration": 1, "supervisions": [{"text": "a"}], "recording": {}}
BEYOND = {
    "fields": (lambda: exciton.parse_fields("0:1e7:1"), "at most 10,000 values"),
    "endless fields": (lambda: exciton.parse_fields("0:1e300:1e-300"), "at most 10,000 values"),
    "layers": (lambda: spins.parse_layers("1:1000000000"), "at most 200"),
    "packed table": (lambda: read_table(bomb("a.tsv.gz")), "more than 100 times"),
    "packed list": (lambda: read_list(bomb("a.jsonl.gz")), "more than 100 times"),
    "packed lexicon": (lambda: lexicon.read(bomb("a.dict.gz")), "more than 100 times"),
    "packed ARPA": (lambda: arpa.read_arpa(bomb("a.arpa.gz")), "10,000,000 characters"),
    "packed comments": (lambda: arpa.read_arpa(bomb("a.gz", b"a" * 999 + b"\n")), "100 times"),
    "packed graph": (
        lambda: decoding_graph.read(put("a", lzma.compress(bytes(2**22), preset=0) * 750)),
        "more than 100 times",
    ),
    "line": (lambda: read_table(put("a", f'text\n"{"a" * 30_000_000}"')), "line 2: has more than"),
    "cell": (
        lambda: read_table(put("a", 'text,b\n"' + ("a" * 999 + "\n") * 11_000 + '",c')),
        "line 2: has more than",
    ),
    "columns": (
        lambda: read_table(put("a", "text" + "\tc" * 100_000)),
        "100,001 columns; .* at most 10,000",
    ),
    "numbers": (
        lambda: measured_file.read(put("a", "1," * 9000 + "1\n" + "1,2\n" * 3000)),
        "20,000,000 cells",
    ),
    "digits": (lambda: crystals.read(put("a", TB2J + "1" * 50_000)), "line 8: .* 100 digits"),
    "measured digits": (lambda: measured_file.read(put("a", "1," + "1" * 200)), "100 digits"),
    "seconds": (
        lambda: read_list(put("a.jsonl", json.dumps({"audio": "a", "text": "a", "end": 9**400}))),
        "must be a number of seconds",
    ),
    "slow sound": (lambda: next(audio.stream(wave(1), 16000)), "claims 1 samples per second"),
    "fast sound": (lambda: audio.read(wave(2_000_000_000), 16000), "claims 2,000,000,000"),
    "model's rate": (lambda: DataConfig(sample_rate=10**9), "1000 to 96000 Hz"),
    "no model": (lambda: crystals.read(put("a", "mcsolver\nLattice:\n1")), "'model' is missing"),
    "no jij": (lambda: crystals.read(put("a", ESPINS)), "'jij' is missing"),
    "no sources": (lambda: read_list(put("a.jsonl", json.dumps(CUT))), "has no 'sources'"),
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", BEYOND)
def test_beyond_a_limit_comes_one_line(name):
    call, message = BEYOND[name]
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match=message) as caught:
            call()
        assert tracemalloc.get_traced_memory()[1] < 200e6
    finally:
        tracemalloc.stop()
    assert "\n" not in str(caught.value)


@pytest.mark.release
def test_up_to_the_limits_all_is_read(monkeypatch):
    assert len(exciton.parse_fields("1:10000:1")) == limits.FIELDS
    assert len(spins.parse_layers("1:200")) == limits.LAYERS
    names = "\t".join(f"c{number}" for number in range(1, limits.COLUMNS))
    assert len(read_table(put("a", f"text\t{names}\nb\t{names}"))[0].cells) == limits.COLUMNS
    longest = "a" * (limits.CHARACTERS - 2)
    assert read_table(put("a", f'text\n"{longest}"\n'))[0].cells == {"text": longest}
    monkeypatch.setattr(limits, "UNPACKED", (0, 100))
    text = "".join(f"{number}\n" for number in range(300_000))
    assert table_file.read_text(put("a.gz", gzip.compress(text.encode(), 1))) == text


@pytest.mark.checkout
def test_the_manual_states_them():
    page = (Path(__file__).parents[3] / "docs/limits.md").read_text(encoding="utf-8")
    for name in filter(str.isupper, vars(limits)):
        numbers = getattr(limits, name)
        for number in numbers if isinstance(numbers, tuple) else [numbers] * (name[0] != "_"):
            assert f"{number:,}" in page, name
