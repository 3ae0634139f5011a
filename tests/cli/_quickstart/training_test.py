"""The program that users copy: it takes listed names alone, and its figures are the true ones."""

import ast
import re
import runpy
import shutil
from pathlib import Path

import numpy as np
import pytest
from flax import serialization

import gossamer
from gossamer.cli._quickstart import training

SOURCE = Path(training.__file__).read_text(encoding="utf-8")
WEIGHT_BYTES = 4 * (784 * 32 + 32 + 32 * 10 + 10)  # with one hidden layer of 32


def test_it_takes_only_listed_names():
    nodes = list(ast.walk(ast.parse(SOURCE)))
    modules = [node.module for node in nodes if isinstance(node, ast.ImportFrom) and not node.level]
    assert len(modules) == sum(isinstance(node, ast.ImportFrom) for node in nodes)
    assert not [name for name in modules if name.startswith("gossamer")]
    for path in re.findall(r"\bgossamer((?:\.\w+)+)", SOURCE):
        owner = gossamer
        for name in path.split(".")[1:]:
            found = getattr(owner, name)
            # A package lists its names, and a module offers those that have an example.
            assert name in owner.__all__ if hasattr(owner, "__path__") else ">>>" in found.__doc__
            owner = found


def test_no_image_is_in_two_splits():
    splits = training.read_splits()
    assert [len(split.labels) for split in splits] == [5000, 1000, 2000]
    assert len({row.tobytes() for split in splits for row in split.pixels}) == 8000


@pytest.mark.release
def test_a_copy_runs_and_prints_the_true_figures(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    program = runpy.run_path(shutil.copy(training.__file__, "copy.py"))["main"]
    program.__globals__.update(HIDDEN_UNITS=32, STEPS=60)
    program()
    pattern = r"(?m)^.*: ([\d.]+)% accuracy, ([\d,]+) bytes sent per step, ([\d,]+) bytes in (.*)$"
    rows = re.findall(pattern, capsys.readouterr().out)
    accuracies, sent, sizes = np.array(
        [[x.replace(",", "") for x in row[:3]] for row in rows], float
    ).T
    files = [Path(row[3]) for row in rows]

    assert accuracies.min() > 60  # guessing gets 10
    assert sizes.tolist() == [file.stat().st_size for file in files]
    assert sizes[3] < sizes[0] / 4
    dense, scalecom, gossip, four_bits = sent
    assert dense == 1.5 * WEIGHT_BYTES  # an all-reduce of four nodes sends 2 * 3 / 4 of all
    assert gossip == round(WEIGHT_BYTES + dense / 100)  # and a mean in every 100th step
    assert scalecom < dense / 20
    assert four_bits < dense / 80  # of a rate of 100; small arrays fill no whole blocks

    # The held-out accuracy of gossip's file, by NumPy and from the archive of the images.
    first, last = serialization.msgpack_restore(files[2].read_bytes())["params"].values()
    with np.load(Path(gossamer.__file__).parent / "vision/bundled/fashion.npz") as archive:
        pixels, labels = archive["test_images"].reshape(-1, 784) / 255, archive["test_labels"]
    hidden = np.maximum((pixels - 0.286) / 0.353 @ first["kernel"] + first["bias"], 0)
    answers = (hidden @ last["kernel"] + last["bias"]).argmax(1)
    # The printed figure has one decimal, and float32 may decide one image, 0.05 points, otherwise.
    assert accuracies[2] == pytest.approx(100 * np.mean(answers == labels), abs=0.11)
