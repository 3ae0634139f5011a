"""Image classifiers of release 0.12.0 keep the scale that their folder gave to 16-bit files."""

import json
import shutil
from pathlib import Path

import pytest

from gossamer import vision
from gossamer.cli.main import main
from gossamer.core.files import record_folder
from gossamer.core.runs import data_digest
from gossamer.vision import run_data

from . import deep_images

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:the run in .* continues under other versions"),
]


@pytest.fixture(autouse=True)
def folder(unpack, monkeypatch):
    unpack("deep-images-0.12.0", odd=False)
    monkeypatch.delenv("TFDS_DATA_DIR", raising=False)
    for name in "camera", "others":
        shutil.unpack_archive(f"{name}.tar", filter="data")


def read_loss(run):
    return json.loads(Path(f"runs/{run}/result.json").read_bytes())["loss"]


@pytest.mark.filterwarnings("ignore:An image has more than the 12 bits")  # the bright one
@pytest.mark.parametrize("model", deep_images.MODELS)
def test_a_model_predicts_the_same(model):
    released = json.loads(Path("expected.json").read_bytes())[model]
    # Quantized activations may fall on either side of a level, depending on the processor.
    tolerance = 2e-3 if model == "small.safetensors" else 1e-5
    assert deep_images.predict(model) == pytest.approx(released, abs=tolerance)


def test_pixel_bits_gives_the_pixels_of_the_release():
    data = vision.open_data("camera", pixel_bits=12)
    assert not data_digest.changes("runs/camera", run_data.digest(data))
    assert data.scale == vision.load("runs/camera").scale
    assert data_digest.changes("runs/camera", run_data.digest(vision.open_data("camera")))


def test_a_finished_run_scores_the_same():
    released = read_loss("camera")
    assert main(["evaluate", "runs/camera"]) == 0
    assert read_loss("camera") == pytest.approx(released, rel=1e-5)  # sums in float32


@pytest.mark.release
def test_an_interrupted_run_goes_on_with_its_pixels():
    assert main([*deep_images.COMMAND.split(), "--run", "runs/camera-stopped"]) == 0
    # Weights are stored in half precision, where a last bit may differ.
    assert read_loss("camera-stopped") == pytest.approx(read_loss("camera"), abs=1e-3)


@pytest.mark.parametrize("split", ["train", "test"])
def test_prepared_images_are_their_files(split):
    (folder,) = Path("prepared").glob(f"*/{record_folder.VERSION}")
    records = record_folder.read(folder).open(split)
    files = Path("camera", split).rglob("*.png")
    expected = {(path.read_bytes(), "ab".index(path.parent.name)) for path in files}
    assert {(record["image"], int(record["label"])) for record in records} == expected
