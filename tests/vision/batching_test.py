"""The public batches: augmentation only where asked for, resumption, and JAX's own mappings."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer import vision
from gossamer.vision.image_data import ImageData, Images
from gossamer.vision.scales import Scale


def make_data(pixels, num_classes=3):
    labels = np.arange(len(pixels), dtype=np.int32) % num_classes
    images = Images(pixels.__getitem__, labels)
    return ImageData("made", images, images, tuple("abc"[:num_classes]), Scale((0.0,), (1.0,)))


@pytest.fixture
def marked_at_the_left():
    """Wide images whose leftmost quarter is white."""
    pixels = np.zeros((200, 16, 48, 1), np.uint8)
    pixels[:, :, :12] = 255
    return make_data(pixels)


def test_by_default_no_image_is_mirrored_or_cropped(marked_at_the_left):
    options = {"batch_size": 200, "size": 16}
    trained = next(vision.batches(marked_at_the_left, shift=0, **options))
    scored = next(vision.evaluation_batches(marked_at_the_left, **options))
    for batch in trained, scored:
        np.testing.assert_allclose(batch["images"][:, :, 0], 1, rtol=1e-6)
        np.testing.assert_array_equal(batch["images"][:, :, -1], 0)


def test_the_papers_augmentation_mirrors_and_crops(marked_at_the_left):
    options = {"batch_size": 200, "size": 16}
    flipped = next(vision.batches(marked_at_the_left, shift=0, flip=True, **options))["images"]
    assert abs(flipped[:, 0, -1].sum() - 100) < 4 * 7.1  # standard deviations of 200 fair draws
    cropped = next(vision.batches(marked_at_the_left, crop=True, **options))["images"]
    assert 0 < np.count_nonzero(cropped.any(axis=(1, 2, 3))) < 200
    centers = next(vision.evaluation_batches(marked_at_the_left, crop=True, **options))["images"]
    assert not centers.any()


def test_a_stream_resumes_and_gives_each_device_its_rows():
    data = make_data(np.random.default_rng(0).integers(256, size=(20, 4, 4, 1), dtype=np.uint8))
    options = {"batch_size": 8, "size": 4, "flip": True, "mixup": 0.2, "seed": 1}
    stream = vision.batches(data, **options)
    next(stream)
    resumed = vision.batches(data, num_devices=4, **options)
    resumed.set_state(stream.get_state())
    for _ in range(3):  # into the next epoch
        expected, found = next(stream), next(resumed)
        for name, rows in expected.items():
            np.testing.assert_array_equal(found[name], np.split(rows, 4))


def test_an_evaluation_under_pmap_counts_each_image_once():
    data = make_data(np.zeros((10, 4, 4, 1), np.uint8))
    count = jax.pmap(lambda targets: jax.lax.psum(jnp.sum(targets, axis=0), "i"), "i")
    stream = vision.evaluation_batches(data, batch_size=8, num_devices=4, size=4)
    counts = sum(np.asarray(count(batch["targets"]))[0] for batch in stream)
    np.testing.assert_array_equal(counts, [4, 3, 3])


@pytest.mark.parametrize("open_stream", [vision.batches, vision.evaluation_batches])
def test_a_batch_must_divide_among_the_devices(open_stream, marked_at_the_left):
    with pytest.raises(ValueError, match="multiple of `num_devices`, got 6 and 4"):
        open_stream(marked_at_the_left, batch_size=6, num_devices=4)


@pytest.mark.parametrize("change", [{"batch_size": 2}, {"seed": 1}, {"crop": True}, {"data": 9}])
def test_a_state_of_other_arguments_or_data_is_refused(change):
    def open_stream(data=8, **options):
        images = make_data(np.zeros((data, 4, 4, 1), np.uint8))
        return vision.batches(images, **({"batch_size": 4} | options))

    with pytest.raises(ValueError, match=f"another `{next(iter(change))}`.*same arguments"):
        open_stream(**change).set_state(open_stream().get_state())


def test_batches_do_not_depend_on_the_readers_or_the_sharding():
    data = make_data(np.random.default_rng(0).integers(256, size=(20, 9, 9, 1), dtype=np.uint8))
    options = {"batch_size": 8, "size": 4, "flip": True, "crop": True}
    sharding = jax.NamedSharding(jax.make_mesh((4,), ("data",)), jax.P("data"))
    plain = vision.batches(data, num_readers=0, **options)
    sharded = vision.batches(data, num_readers=3, sharding=sharding, **options)
    for _ in range(3):
        batch = next(sharded)
        assert batch["images"].sharding == sharding
        np.testing.assert_equal(jax.device_get(batch), next(plain))
    with pytest.raises(ValueError, match="`num_readers` must be at least 0"):
        vision.batches(data, num_readers=-1, **options)
