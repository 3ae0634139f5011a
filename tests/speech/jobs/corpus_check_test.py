"""A list with one fault of each kind: each is named with its line."""

import numpy as np
import pytest
import soundfile

from gossamer.cli.main import main

LINES = {
    "good": "hello there",
    "copy": "hello there",
    "silent": "hello",
    "clipped": "good bye",
    "fast": "twenty letters and many more of them",
    "slow": "no",
    "missing": "hello",
    "empty": "...",
}


@pytest.mark.slow
def test_each_kind_of_fault_is_named(tmp_path, capsys):
    random = np.random.default_rng(0)
    sounds = {name: random.uniform(-0.3, 0.3, 8000) for name in LINES if name != "missing"}
    sounds["copy"] = sounds["good"]
    sounds["silent"] = np.zeros(8000)
    sounds["clipped"] = (10 * sounds["clipped"]).clip(-1, 1)
    sounds["slow"] = random.uniform(-0.3, 0.3, 56000)
    for name, sound in sounds.items():
        soundfile.write(tmp_path / f"{name}.flac", sound, 8000)
    lines = [f"{name}.flac\t{text}\t{name[0]}" for name, text in LINES.items()]
    (tmp_path / "list.tsv").write_text("\n".join(["audio\ttext\tspeaker", *lines]))
    assert main(["corpus", "check", str(tmp_path / "list.tsv")]) == 0
    shown = capsys.readouterr().out
    faults = [line.split("list.tsv, ")[1] for line in shown.splitlines() if "list.tsv, " in line]
    expected = {
        "line 9: `text` must hold words": "",
        "line 3: sounds exactly like line 2": "",
        "line 4: is silent": "",
        "line 5: is clipped": "",
        "line 6: has 36 letters in 1.0 s: too many": "",
        "line 7: has 2 letters in 7.0 s: too few": "",
        "line 8: ": "there is no such file",
    }
    assert len(faults) == len(expected)
    for fault, (start, part) in zip(faults, expected.items(), strict=True):
        assert fault.startswith(start)
        assert part in fault
    assert "The list has no splits" in shown
    assert "letters: ' " not in shown
    counts = [line.split() for line in shown.splitlines()[1:4]]
    assert sum(int(row[1]) for row in counts) == 6
    assert "seconds                  1.0     1.0     7.0" in shown
