"""The commands of docs/papers/switchboard.md, on a mock of the discs."""

import re
import shlex
import shutil
from pathlib import Path

import chex
import jax
import pytest

from gossamer.cli.main import main
from gossamer.core.training import runner

pytestmark = [pytest.mark.checkout, pytest.mark.release]
PAGE = Path(__file__).parents[2] / "docs/papers/switchboard.md"
# These follow the printed options, and shrink the work.
SMALLER = {
    "transducer": "--model.encoder-layers 1 --model.encoder-size 8 --model.predictor-size 8 "
    "--model.joiner-size 8 --optimizer.steps 2 --optimizer.ctc-steps 1 --data.buckets 3 8",
    "language-model": "--model.size 8 --optimizer.steps 2",
    "hybrid": "--model.layers 1 --model.size 8 --model.bottleneck 8 --optimizer.steps 4 "
    "--data.buckets 3 16 --pdfs 150 --rounds 1",
}


def list_commands():
    lines = re.findall(r"^    gossamer (.*)", PAGE.read_text().replace("\\\n", ""), re.M)
    return [shlex.split(f"{line} {SMALLER.get(line.split()[1], '')}") for line in lines]


@pytest.fixture
def discs(ldc, monkeypatch):
    fisher = ldc / "LDC2004T19/data/trans/000/fe_03_00001.txt"
    fisher.write_text("1.00 3.50 A: they saw me\n5.00 7.00 B: mhm\n")  # in the mock's few letters
    shutil.copytree(ldc / "LDC2004T19", ldc / "LDC2005T19")
    reference = ldc / "LDC2002T43/reference/hub5e00.english.000405.stm"
    # As on the real disc, the sets are declared in capitals.
    reference.write_text(reference.read_text().replace('"en"', '"EN"').replace('"sw"', '"SW"'))
    monkeypatch.chdir(ldc)


@pytest.mark.usefixtures("discs")
def test_the_commands_lead_to_the_papers_two_columns(capsys):
    tables = 0
    for command in list_commands():
        assert main(command) == 0, capsys.readouterr().err
        printed = capsys.readouterr()
        assert "normalized alone" not in printed.err
        if "--sclite" in command:
            assert re.findall(r"^(Callhome|Swbd) +\d", printed.out, re.M) == ["Callhome", "Swbd"]
            tables += 1
    assert tables == 3


@pytest.mark.usefixtures("discs")
def test_a_preset_of_16_learners_gives_the_same_weights_on_one_and_on_eight_devices(
    capsys, monkeypatch
):
    listing, *_, training, _ = list_commands()
    assert main(listing) == 0
    runs, train = [], runner.train
    monkeypatch.setattr(runner, "train", lambda *x, **y: runs.append(train(*x, **y)) or runs[-1])
    for engine, used in ("auto", 8), ("vmap", 1):
        assert main([*training, "--engine", engine, "--run", engine]) == 0
        assert f"16 learners on {used} of 8 devices" in capsys.readouterr().err
    weights = [run.state.params for run in runs]  # of each learner
    assert [len(jax.tree.leaves(x)[0].devices()) for x in weights] == [8, 1]
    chex.assert_trees_all_close(*jax.device_get(weights), atol=1e-6)
