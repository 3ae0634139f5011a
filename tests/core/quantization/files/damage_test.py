"""A damaged model is refused: by its checksum, and one without any by the shapes of its header."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import save_file

import gossamer.speech
from gossamer.cli.main import main
from gossamer.speech.decoding import hybrid
from gossamer.speech.graphs import decoding_graph
from gossamer.speech.recognizers.transducer import recognizer

SPEECH = Path(gossamer.speech.__file__).parent
PROMPTS, HYBRID = "prompts.safetensors", "hybrid/hybrid.safetensors"


def replace(field, old, new):
    def change(header, tensors):
        assert old in header[field]
        header[field] = header[field].replace(old, new, 1)

    return change


def transpose(header, tensors):
    name = "params/encoder_1/recurrent"
    tensors[name] = tensors[name].reshape(2, 1024, 256)


def flip(header, tensors):
    tensors["params/output/kernel"].view(np.uint8)[0, 3] ^= 0x40


def drop_letter(header, tensors):
    header["vocabulary"] = json.dumps(json.loads(header["vocabulary"])[1:])


DAMAGE = {
    "size": (PROMPTS, replace("config", 'predictor_size": 160', 'predictor_size": 120')),
    "more layers": (PROMPTS, replace("config", 'encoder_layers": 3', 'encoder_layers": 7')),
    "fewer layers": (PROMPTS, replace("config", 'encoder_layers": 3', 'encoder_layers": 2')),
    "transposed": (PROMPTS, transpose),
    "letters": (PROMPTS, drop_letter),
    "fewer inputs": (HYBRID, replace("codes", "[2, 240, 768]", "[2, 200, 768]")),
    "one input fewer": (HYBRID, replace("codes", "[2, 240, 768]", "[2, 239, 768]")),
}


def damage(folder, source, change, *, has_checksum):
    with safe_open(SPEECH / "pretrained" / source, "numpy") as file:
        header, tensors = file.metadata(), {x: file.get_tensor(x) for x in file.keys()}  # noqa: SIM118
    if not has_checksum:
        del header["sha256"]
    change(header, tensors)
    if source != PROMPTS:
        shutil.copytree(SPEECH / "pretrained/hybrid", folder, dirs_exist_ok=True)
    path = folder / ("recognizer.safetensors" if source == PROMPTS else Path(source).name)
    save_file(tensors, path, header)
    return path


def refuse(folder, capsys):
    assert (
        main(["transcribe", "--model", str(folder), str(SPEECH / "prompts/agent-pass.flac")]) == 2
    )
    printed = capsys.readouterr()
    assert (printed.out, printed.err.count("\n")) == ("", 1)
    return printed.err


@pytest.mark.slow
@pytest.mark.parametrize("name", DAMAGE)
def test_shapes_are_held_to_the_header(name, tmp_path, capsys):
    source, change = DAMAGE[name]
    path = damage(tmp_path, source, change, has_checksum=False)
    assert f"{path}: a damaged" in refuse(tmp_path, capsys)
    with pytest.raises(ValueError, match="a damaged"):
        (recognizer if source == PROMPTS else hybrid).load(path)


@pytest.mark.slow
@pytest.mark.parametrize("change", [flip, replace("vocabulary", '"a", "b"', '"b", "a"')])
def test_the_checksum_sees_what_shapes_do_not(change, tmp_path, capsys):
    damage(tmp_path, PROMPTS, change, has_checksum=True)
    assert "its checksum differs" in refuse(tmp_path, capsys)


def test_graphs_have_one_too(tmp_path):
    def change(header, tensors):
        tensors["costs"][0] += 1

    path = damage(tmp_path, "hybrid/words.graph", change, has_checksum=True)
    with pytest.raises(ValueError, match="its checksum differs"):
        decoding_graph.read(path)
