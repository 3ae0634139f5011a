"""The tour's programs run as they are printed: on one device, under `shard_map` and `pmap`."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.checkout

PAGE = (Path(__file__).parents[1] / "docs/tour.md").read_text(encoding="utf-8")


def find_blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


def read_percentages(text):
    return {name: int(x) for name, x in re.findall(r"^(\w+) accuracy: (\d+)%$", text, re.MULTILINE)}


def replace_once(program, old, new):
    assert program.count(old) == 1, old
    return program.replace(old, new)


def apply_diff(program, diff):
    """Applies each paragraph of a diff, which has removed lines and then added ones."""
    for hunk in diff.split("\n\n"):
        removed = "\n".join(re.findall(r"^-(.*)", hunk, re.MULTILINE))
        added = "\n".join(re.findall(r"^\+(.*)", hunk, re.MULTILINE))
        program = replace_once(program, removed, added)
    return program


LOOP, DATASET, RESNET = find_blocks("python")
SHARD_MAP, PMAP = (apply_diff(LOOP, diff) for diff in find_blocks("diff"))
LOOPS = {"one_device": LOOP, "shard_map": SHARD_MAP, "pmap": PMAP}
PROMISED = read_percentages("".join(find_blocks("text")))
# The choice of sparse coordinates amplifies the rounding differences between processors.
TOLERANCE_POINTS = 3

# Each of the library's requests to its bucket begins with `exists`. Its release 4.9.10 makes
# none, so the tour passes no option against them; these tests fail if a later release does.
FORBID_THE_BUCKET = """
from tensorflow_datasets.core.utils import gcs_utils

def refuse(path):
    raise SystemExit(f"tensorflow-datasets asked for {path}")

gcs_utils.exists = refuse
"""
# The real builder of CIFAR-10, which takes a few dark or bright images in place of its download.
CIFAR_WITHOUT_DOWNLOAD = """
import PIL.Image
import tensorflow_datasets as tfds

def generate(number):
    for index in range(number):
        label = index % 2
        yield index, {"id": str(index), "image": PIL.Image.new("RGB", (32, 32), (200 * label,) * 3),
                      "label": label}

tfds.image_classification.Cifar10._split_generators = lambda self, dl_manager: {
    "train": generate(6), "test": generate(2)
}
"""


def run(folder, *blocks):
    """Runs code blocks as one script in which warnings are errors; returns what it prints."""
    (folder / "tour.py").write_text("\n".join(blocks), encoding="utf-8")
    command = [sys.executable, "-W", "error", "tour.py"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=1500)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.release
def test_the_resnet_reaches_the_printed_accuracy(tmp_path, monkeypatch):
    monkeypatch.delenv("JAX_DISABLE_MOST_OPTIMIZATIONS")  # 150 steps are worth compiling well
    printed = read_percentages(run(tmp_path, LOOP, FORBID_THE_BUCKET, DATASET, RESNET))
    assert printed["test"] == pytest.approx(PROMISED["test"], abs=TOLERANCE_POINTS)


@pytest.mark.release
@pytest.mark.parametrize("loop", LOOPS)
def test_a_shallow_resnet_learns_in_a_few_steps(loop, tmp_path):
    shallow = replace_once(RESNET, '"resnet18"', '"resnet6"')
    shallow = replace_once(
        shallow, "steps=150, batch_per_replica=16", "steps=15, batch_per_replica=4"
    )
    printed = read_percentages(run(tmp_path, LOOPS[loop], FORBID_THE_BUCKET, DATASET, shallow))
    assert printed["test"] > 25  # Guessing gives 10%.


@pytest.mark.slow
def test_another_name_gives_a_public_dataset(tmp_path):
    cifar = replace_once(DATASET, '"bundled_fashion"', '"cifar10"')
    show = "print(images.shape, test_images.shape, sorted(test_labels.tolist()))"
    blocks = "import numpy as np", FORBID_THE_BUCKET, CIFAR_WITHOUT_DOWNLOAD, cifar, show
    assert run(tmp_path, *blocks).endswith("(6, 32, 32, 3) (2, 32, 32, 3) [0, 1]\n")
