"""Splits go class by class, and copies stay on one side or are counted."""

import collections
import shutil

import numpy as np
import pytest
from PIL import Image, ImageOps
from scipy import ndimage

from gossamer.vision import copies, folders, holdout

from . import photos

pytestmark = pytest.mark.slow


def held_out(root, keys=None):
    return [row.path for row in folders.list_images(root, held_out=keys) if row.split == "test"]


def write_variants(file, folder):
    shutil.copy(file, folder / f"{file.stem} same.png")
    with Image.open(file) as image:
        image.resize((48, 48)).save(folder / f"{file.stem} small.jpg", quality=90)
        ImageOps.mirror(image).save(folder / f"{file.stem} mirrored.png")


def test_each_class_gives_a_tenth_and_a_single_image_is_trained_on(tmp_path):
    sizes = {"lynx": 1, "owl": 2, "cat": 30} | {f"kind {i}": 12 for i in range(12)}
    found = collections.Counter(x.parent.name for x in held_out(photos.write(tmp_path, sizes)))
    assert found == {"owl": 1, "cat": 3} | {f"kind {i}": 1 for i in range(12)}


def test_copies_stay_together(tmp_path, monkeypatch):
    monkeypatch.setattr(copies, "_BLOCK", 7)  # so that groups span blocks
    for file in list(photos.write(tmp_path, {"cat": 20}).rglob("*.png")):
        write_variants(file, file.parent)
    pictures = collections.Counter(file.stem.split()[0] for file in held_out(tmp_path))
    assert list(pictures.values()) == [4, 4]


def test_features_find_what_thumbnails_miss(tmp_path):
    for file in list(photos.write(tmp_path, {"cat": 30}).rglob("*.png")):
        with Image.open(file) as image:
            ImageOps.flip(image).save(file.with_stem(f"{file.stem} flipped"))

    def embed(pixels):  # which is blind to that change
        return (pixels / 255 + pixels[:, ::-1] / 255 - 1).reshape(len(pixels), -1)

    files = held_out(tmp_path, folders.survey(tmp_path, embed).keys)
    assert list(collections.Counter(x.stem.split()[0] for x in files).values()) == [2, 2, 2]
    assert len({x.stem.split()[0] for x in held_out(tmp_path)}) > 3


def test_copies_across_the_users_splits_are_counted(tmp_path):
    photos.write(tmp_path, {"train/cat": 5, "test/cat": 4})
    write_variants(tmp_path / "train/cat/0.png", tmp_path / "test/cat")
    assert {x.stem for x in folders.survey(tmp_path).crossing} == {
        "0 same",
        "0 small",
        "0 mirrored",
    }
    with pytest.warns(UserWarning, match="1 of 7 held-out images, such as .*0 same.png"):
        assert len(held_out(tmp_path)) == 7


def test_corrupt_files_and_those_of_two_classes_are_not_held_out(tmp_path):
    photos.write(tmp_path, {"cat": 9, "fox": 0})
    shutil.copytree(tmp_path / "cat", tmp_path / "dog", ignore=shutil.ignore_patterns("4.png"))
    for name in ("cat/a.png", "fox/b.png", "fox/c.png"):
        (tmp_path / name).write_text(name)
    assert held_out(tmp_path) == [tmp_path / "cat/4.png"]


def test_a_class_that_looks_all_alike_is_scored_and_counted(tmp_path):
    photos.write(tmp_path, {"cat": 2, "form": 0})
    for number in range(20):
        ramp = np.arange(100, dtype="u1").reshape(10, 10) + number
        Image.fromarray(ramp).save(tmp_path / f"form/{number}.png")
    assert [x.parent.name for x in folders.survey(tmp_path).crossing] == ["form", "form"]


def write_frames(folder, name, number, seed):
    """Writes frames of a fixed camera, which differ by noise alone."""
    folder.mkdir(exist_ok=True)
    generator = np.random.default_rng(seed)
    scene = np.kron(generator.integers(30, 220, (4, 4, 3)), np.ones((4, 4, 1)))
    for index in range(number):
        pixels = scene + generator.normal(0, 2, scene.shape)
        Image.fromarray(pixels.astype("u1")).save(folder / f"{name} {index}.png")


@pytest.mark.parametrize(
    ("scenes", "expected"),
    [
        ([99, 1], 10),  # a uniform class, with one odd frame
        ([96, 3, 1], 10),
        ([60, 39, 1], 39),  # the smaller scene, as without that frame
        ([60, *[1] * 40], 10),
    ],
)
def test_odd_frames_do_not_shrink_the_held_out_set(scenes, expected, tmp_path):
    for seed, number in enumerate(scenes):
        write_frames(tmp_path / "part", f"scene{seed}", number, seed)
    files = held_out(tmp_path)
    assert len(files) == expected
    if scenes[0] == 60:  # With enough other pictures, no copy crosses the split.
        assert not any(file.name.startswith("scene0 ") for file in files)


def test_copies_among_test_images_are_grouped_unless_their_class_is_uniform(tmp_path):
    photos.write(tmp_path, {"train/cat": 5, "test/cat": 3})
    write_variants(tmp_path / "test/cat/0.png", tmp_path / "test/cat")
    write_frames(tmp_path / "train/form", "early", 12, seed=0)
    write_frames(tmp_path / "train/form", "late", 16, seed=0)
    (tmp_path / "test/form").mkdir()
    for name in ("late 14.png", "late 15.png"):
        (tmp_path / "train/form" / name).rename(tmp_path / "test/form" / name)
    groups = folders.survey(tmp_path).groups
    assert sorted(holdout.count_members(tmp_path.glob("test/*/*"), groups)) == [1, 1, 1, 1, 4]


def test_held_out_images_stay_so_when_the_folder_changes(tmp_path):
    keys = folders.survey(photos.write(tmp_path, {"cat": 10, "dog": 10})).keys
    cat, dog = held_out(tmp_path, keys)
    relabeled = cat.rename(tmp_path / "dog/relabeled.png")
    photos.write(tmp_path, {"cat/more": 20})
    assert held_out(tmp_path, keys) == [dog, relabeled]
    shutil.rmtree(tmp_path / "dog")
    with pytest.raises(ValueError, match="has only 0 of the 2 images that the run held out"):
        held_out(tmp_path, keys)


def test_a_split_that_is_not_a_stored_one_says_so(tmp_path, caplog):
    root = photos.write(tmp_path, {"cat": 10})
    held_out(root, folders.survey(root).keys)
    assert not caplog.text
    held_out(root)
    assert "held_out=model.config.data.held_out" in caplog.text


def write_surfaces(folder, number, shading=0):
    """Writes independent surfaces in three grains, each grain lit from another side."""
    generator = np.random.default_rng(0)
    light = np.tile(shading * np.cos(np.linspace(0, np.pi, 128)), (128, 1))
    files = [folder / f"{index}.png" for index in range(number)]
    for index, file in enumerate(files):
        grain = ndimage.gaussian_filter(
            generator.normal(size=light.shape), (0.7, 1.5, 3)[index % 3]
        )
        pixels = 128 + 4 * grain / grain.std() + (light, light.T, -light.T)[index % 3]
        Image.fromarray(pixels.astype("u1")).save(file)
    return files


def embed_grain(pixels):
    """Like a pretrained network, sees how rough a surface is, but not where its specks lie."""
    roughness = np.log(np.diff(np.float32(pixels), axis=1).std((1, 2, 3)))
    return np.stack([np.cos(roughness), np.sin(roughness)], axis=1)


@pytest.mark.release
@pytest.mark.parametrize(("embed", "shading"), [(embed_grain, 0), (None, 80)])
def test_different_surfaces_that_look_alike_are_no_copies(embed, shading, tmp_path):
    files = write_surfaces(tmp_path, 12, shading)
    assert len(set(copies.group(copies.describe(files, embed), [x.name for x in files]))) == 3
    assert holdout.inspect({"a": files[:6]}, {"a": files[6:]}, embed) == ((), set(), ())
    drawn = holdout.draw({"a": files}, embed)
    assert (len(drawn.keys), drawn.groups) == (4, ())  # Look-alikes still stay on one side.


def test_a_common_edge_makes_no_copies(tmp_path):
    files = write_surfaces(tmp_path, 12)
    for file in files:
        with Image.open(file) as image:
            pixels = np.array(image)
        pixels[:8] -= 40
        Image.fromarray(pixels).save(file)
    assert holdout.inspect({"a": files[:6]}, {"a": files[6:]}, embed_grain) == ((), set(), ())


def test_cropped_and_turned_copies_are_found_among_similar_surfaces(tmp_path):
    files = write_surfaces(tmp_path, 12)
    copied = [tmp_path / name for name in ("cropped.png", "turned.png")]
    with Image.open(files[1]) as image:
        image.crop((0, 0, 112, 112)).save(copied[0])
        image.rotate(95, Image.Resampling.BICUBIC, fillcolor=128).save(copied[1])
    tested = files[9:] + copied
    found = holdout.inspect({"a": files[:9]}, {"a": tested}, embed_grain)
    assert found.crossing == set(copied)
    assert holdout.count_members(tested, found.groups) == [1, 1, 1, 2]
