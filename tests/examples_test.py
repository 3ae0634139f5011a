"""Every example runs, as a stranger would run it."""

import os
import re
import runpy
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from gossamer.core.quantization import load_pretrained

pytestmark = [pytest.mark.checkout, pytest.mark.slow]

FOLDER = Path(__file__).parents[1] / "examples"
SMOLLM = FOLDER / "quantize_smollm.py"  # takes minutes as it stands
PEER = FOLDER / "gossip_without_waiting.py"  # needs a head, so transport_test.py runs it
NODES = FOLDER / "four_bits_on_nodes.py"
LORA = FOLDER / "lora_qat_to_gguf.py"  # see lora_example_test.py
VLLM = FOLDER / "llama_for_vllm.py"  # likewise
RNNT = FOLDER / "train_rnnt.py"  # see rnnt_example_test.py
SYSTEM = FOLDER / "speech_system.py"  # see speech_system_test.py
EXAMPLES = sorted({*FOLDER.glob("*.py")} - {SMOLLM, PEER, LORA, VLLM, RNNT, NODES, SYSTEM})


def test_there_are_examples():
    assert EXAMPLES


@pytest.mark.release
@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.stem)
def test_example_runs(path, tmp_path, request):
    if "nnx" in path.read_text(encoding="utf-8"):
        request.getfixturevalue("nnx")
    run = subprocess.run(
        [sys.executable, path],
        cwd=tmp_path,
        env=os.environ | {"JAX_DISABLE_MOST_OPTIMIZATIONS": "1"},
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stderr


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
def test_two_layers_of_smollm_come_out_near_their_floats(tmp_path, monkeypatch, capsys, needs_hub):
    example = runpy.run_path(str(SMOLLM))["main"].__globals__
    with needs_hub():
        params, tokenizer = example["load"]()
    few = {name: x for name, x in params.items() if not re.search(r"layers\.([2-9]|\d\d)", name)}
    example["load"] = lambda: (few, tokenizer)
    text, output = tmp_path / "text", tmp_path / "small.safetensors"
    text.write_text((FOLDER.parent / "LICENSE").read_text(encoding="utf-8"), encoding="utf-8")
    monkeypatch.setattr(sys, "argv", ["", str(text), str(output), "--max-bytes", "22000000"])
    example["main"]()
    assert capsys.readouterr().out.startswith("The capital of France")
    report = load_pretrained(output, example["apply"]).report
    assert (len(report.bits), report.bits["model.embed_tokens.weight"]) == (15, 4)
    assert output.stat().st_size < 22_000_000
    assert report.divergence < 0.2


@pytest.mark.release
def test_two_processes_go_on_from_the_checkpoint_of_four_nodes(tmp_path, request):
    def start(*words):
        command = [sys.executable, NODES, *words]
        variables = {key: x for key, x in os.environ.items() if key != "JAX_NUM_CPU_DEVICES"}
        run = subprocess.Popen(command, cwd=tmp_path, env=variables, stdout=subprocess.PIPE)
        request.addfinalizer(run.kill)
        return run

    def finish(run):
        printed, _ = run.communicate(timeout=400)
        assert run.returncode == 0
        return printed.decode()

    assert "step 50:" in finish(start("--nodes=4", "--steps=50"))
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    runs = [start(f"--cluster=localhost:{port},2,{index}", "--steps=52") for index in (0, 1)]
    printed, _ = map(finish, runs)
    assert re.findall(r"step (\d+):", printed) == ["52"]
    assert float(re.search(r"([\d.]+)%", printed)[1]) > 70  # far more than two steps learn
