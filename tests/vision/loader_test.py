"""Batches: what is in them, that they resume, and that each image comes once an epoch."""

import numpy as np
import pytest
from PIL import Image

from gossamer.core.training.host_shares import Share
from gossamer.vision import loader, open_data
from gossamer.vision.image_data import ImageData, Images
from gossamer.vision.loader import Changes
from gossamer.vision.scales import Scale

PLAIN = Changes(padding=0, flip=False)


def make(number=10, side=4, channels=1):
    """Image i is i everywhere, of class i modulo 3."""
    pixels = np.arange(number, dtype=np.uint8)[:, None, None, None]
    pixels = np.broadcast_to(pixels, (number, side, side, channels))
    images = Images(pixels.__getitem__, (np.arange(number) % 3).astype(np.int32))
    scale = Scale((0.0,) * channels, (1 / 255,) * channels)
    return ImageData("numbers", images, images, ("a", "b", "c"), scale)


def take(stream, number):
    return [next(stream) for _ in range(number)]


@pytest.mark.slow
def test_every_epoch_is_a_new_order_of_all_images():
    stream = loader.batches(make(), batch_size=3, size=4, changes=PLAIN)
    found = take(stream, 9)
    epochs = [
        np.concatenate([b["images"][:, 0, 0, 0] for b in found[i : i + 3]]) for i in (0, 3, 6)
    ]
    for epoch in epochs:
        assert len(set(np.round(epoch))) == 9
    assert not np.array_equal(epochs[0], epochs[1])
    for batch in found:
        labels = np.round(batch["images"][:, 0, 0, 0]).astype(int) % 3
        np.testing.assert_array_equal(batch["targets"], np.eye(3)[labels])
        assert batch["images"].dtype == batch["targets"].dtype == np.float32


@pytest.mark.slow
def test_batches_resume_where_they_stopped():
    options = {
        "batch_size": 4,
        "size": 4,
        "num_learners": 2,
        "seed": 3,
        "changes": Changes(mixup=0.3),
    }
    stream = loader.batches(make(), **options)
    take(stream, 2)
    position, expected = stream.get_state(), take(stream, 3)
    again = loader.batches(make(), **options)
    again.set_state(position)
    for a, b in zip(take(again, 3), expected, strict=True):
        assert a["images"].shape == (2, 2, 4, 4, 1)
        np.testing.assert_array_equal(a["images"], b["images"])
        np.testing.assert_array_equal(a["targets"], b["targets"])
    of_learner = loader.learner_batches(make(), **options)
    for i in (1, 0):
        np.testing.assert_array_equal(of_learner(i, 4)["images"], expected[2]["images"][i])


def test_large_images_are_cut_and_small_ones_are_framed():
    for side in (9, 3):
        stream = loader.batches(make(side=side), batch_size=2, size=5, whole_images=False)
        assert next(stream)["images"].shape == (2, 5, 5, 1)


@pytest.mark.slow
def test_half_of_the_images_are_mirrored():
    pixels = np.zeros((400, 1, 2, 1), np.uint8)
    pixels[:, :, 0] = 255
    images = Images(pixels.__getitem__, np.zeros(400, np.int32))
    data = ImageData("two", images, images, ("a",), Scale((0.0,), (1.0,)))
    batch = next(
        loader.batches(data, batch_size=400, size=2, changes=Changes(padding=0, flip=True))
    )
    left = batch["images"][:, 0, 0, 0].sum()
    assert abs(left - 200) < 4 * 10  # four standard deviations of 400 fair draws


def test_every_shift_occurs():
    pixels = np.broadcast_to(np.arange(1, 37, dtype=np.uint8).reshape(6, 6, 1), (400, 6, 6, 1))
    images = Images(pixels.__getitem__, np.zeros(400, np.int32))
    data = ImageData("ramp", images, images, ("a",), Scale((0.0,), (1 / 255,)))
    changes = Changes(padding=2, flip=False)
    batch = next(loader.batches(data, batch_size=400, size=6, changes=changes, num_threads=0))
    padded = np.pad(pixels[0], ((2, 2), (2, 2), (0, 0)))
    crops = {padded[i : i + 6, j : j + 6].tobytes() for i in range(5) for j in range(5)}
    # 400 draws miss one of 25 with a probability below 1e-5.
    assert {x.round().astype(np.uint8).tobytes() for x in batch["images"]} == crops


@pytest.mark.parametrize(("mixup", "most_reads"), [(0.0, 4), (0.4, 8)])
@pytest.mark.parametrize("whole_images", [False, True])
def test_a_share_reads_its_rows_of_the_whole_batch(whole_images, mixup, most_reads):
    generator, reads = np.random.default_rng(0), []
    pixels = [generator.integers(256, size=(3 + i, 4 + i, 3), dtype=np.uint8) for i in range(16)]
    images = Images(lambda i: reads.append(i) or pixels[i], np.arange(16) % 3)
    data = ImageData("noise", images, images, ("a", "b", "c"), Scale((0.5,) * 3, (0.2,) * 3))
    changes = Changes(flip=True, mixup=mixup)
    load = loader._prepare(data, batch_size=16, size=6, changes=changes, whole_images=whole_images)
    part = load(3, Share(8, (1, 6)))
    assert len(reads) <= most_reads
    np.testing.assert_equal(part, {name: x[[2, 3, 12, 13]] for name, x in load(3, Share()).items()})


def test_evaluation_sees_each_image_once():
    found = list(loader.evaluation_batches(make(), batch_size=4, size=4))
    assert [valid.tolist() for _, valid in found] == [
        [True] * 4,
        [True] * 4,
        [True, True, False, False],
    ]
    numbers = np.concatenate([b["images"][valid, 0, 0, 0] for b, valid in found])
    np.testing.assert_allclose(numbers, np.arange(10), rtol=1e-6)
    (first,) = loader.evaluation_batches(make(), "train", batch_size=4, size=4, number=3)
    assert first[1].tolist() == [True, True, True, False]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"batch_size": 11}, r"`batch_size` must be in \[1, 10\]"),
        ({"batch_size": 3, "num_learners": 2}, "divisible by the number of learners, got 3 for 2"),
        ({"batch_size": 2, "changes": Changes(padding=-1)}, "`padding` must be at least 0, got -1"),
        ({"batch_size": 2, "changes": Changes(mixup=-1.0)}, "`mixup` must be at least 0, got -1.0"),
    ],
)
def test_options_out_of_range_are_refused(options, message):
    with pytest.raises(ValueError, match=message):
        loader.batches(make(), size=4, **options)


@pytest.mark.slow
def test_photographs_that_are_not_kept_give_the_batches_of_their_pixels(tmp_path, monkeypatch):
    for number, shape in enumerate([(50, 70), (20, 24), (3, 400), (64, 40), (40, 40)]):
        path = tmp_path / f"photos/{'train' if number < 4 else 'test'}/a/{number}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.random.default_rng(0).integers(0, 256, (*shape, 3), "u1")).save(path)

    def first_batch():
        photos = open_data(str(tmp_path / "photos"), data_dir=tmp_path / "data")
        return next(loader.batches(photos, batch_size=4, num_threads=0, whole_images=False))

    from_pixels = first_batch()
    monkeypatch.setattr("gossamer.vision.records.KEPT_BYTES", 0)
    np.testing.assert_equal(first_batch(), from_pixels)
