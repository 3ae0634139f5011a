"""Whatever writes for long refuses a folder in use: before it reads its input, and without harm."""

import concurrent.futures
from pathlib import Path

import jax
import pytest

import gossamer
from gossamer.cli.main import main
from gossamer.core.files import locks
from gossamer.core.quantization import distill
from gossamer.core.training import loop
from gossamer.physics.spins import crystals

COMMANDS = [
    "train transducer demo --data missing.tsv --run",
    "train hybrid --data missing.tsv --run",
    "train whisper --model missing/model --run",
    "train parakeet --model missing/model --run",
    "train language-model --data missing.txt --run",
    "train classifier --data missing.tsv --run",
    "train translation --data missing.tsv --run",
    "train vision --learners 8 --run",
    "quantize missing.onnx --samples missing.npz --output small.onnx --checkpoints",
    "quickstart --run",
    "spins --run",
    "transition square.mcin --ising --run",
]
SQUARE = """Begin Unit_Cell_Cart\n3 0 0\n0 3 0\n0 0 20\nEnd Unit_Cell_Cart
Begin Atoms_Frac\nCr 0 0 0 1.0\nEnd Atoms_Frac
Begin Jij_parameters\n{}End Jij_parameters
""".format("".join(f"f1=0,0,0:f2={x},0:jij=0.004\n" for x in ("1,0", "-1,0", "0,1", "0,-1")))


@pytest.fixture(autouse=True)
def other_writer(tmp_path, monkeypatch):
    """Another thread has the folder `busy` and the file `busy.safetensors`."""
    monkeypatch.chdir(tmp_path)
    Path("square.mcin").write_text(SQUARE)
    held = locks.sole_writer("busy"), locks.sole_writer_of_file("busy.safetensors")
    with concurrent.futures.ThreadPoolExecutor(1) as other:
        for lock in held:
            other.submit(lock.__enter__).result()
        before = set(tmp_path.rglob("*"))
        yield
        assert set(tmp_path.rglob("*")) == before
        for lock in held:
            lock.__exit__(None, None, None)


@pytest.mark.parametrize("command", COMMANDS, ids=lambda line: "-".join(line.split()[:2]))
def test_a_command_refuses_a_folder(command, capsys):
    assert main([*command.split(), "busy"]) == 2
    assert "gossamer: busy: is in use by another process; wait" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["quantize missing/model", "alternatives missing"])
def test_a_command_refuses_a_file(command, capsys):
    assert main([*command.split(), "--output", "busy.safetensors"]) == 2
    assert "busy.safetensors: another process is writing it" in capsys.readouterr().err


def test_functions_refuse_a_folder():
    intervals = {"num_steps": 1, "checkpoint_every": 1, "log_every": 1}
    for call in (
        lambda: loop.fit(None, None, None, run_folder="busy", **intervals),
        lambda: gossamer.quantize_pretrained(None, None, None, checkpoints="busy"),
        lambda: distill(None, None, None, "busy"),
        lambda: crystals.scan_transition(None, key=jax.random.key(0), folder="busy"),
    ):
        with pytest.raises(ValueError, match="busy: is in use"):
            call()
