"""The layouts of folders of images."""

import pytest

from gossamer.vision import folders
from gossamer.vision.image_files.image_rules import ImageRules


def make(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(name)
    return root


def listed(rows):
    return [(row.split, row.label, row.path.name) for row in rows]


@pytest.mark.parametrize("name", ["test", "val", "valid", "validation"])
def test_the_held_out_folder_has_several_names(name, tmp_path):
    make(tmp_path, "train/cat/a.png", f"{name}/cat/b.TIF")
    held_out = ("test", "cat", "b.TIF")
    assert listed(folders.list_images(tmp_path)) == [("train", "cat", "a.png"), held_out]
    assert listed(folders.list_for_scoring(tmp_path)) == [held_out]


@pytest.mark.parametrize(
    ("train", "test"), [("Training", "Testing"), ("TRAIN", "Validation"), ("train", "testing")]
)
def test_splits_have_other_spellings(train, test, tmp_path):
    make(tmp_path, f"{train}/cat/a.png", f"{test}/cat/b.png")
    held_out = ("test", "cat", "b.png")
    assert listed(folders.list_images(tmp_path)) == [("train", "cat", "a.png"), held_out]
    assert listed(folders.list_for_scoring(tmp_path)) == [held_out]
    assert not folders.has_test_set(tmp_path, ImageRules.V0_6)


@pytest.mark.parametrize("name", ["Training", "Testing"])
def test_one_such_spelling_alone_is_a_class(name, tmp_path):
    make(tmp_path, f"{name}/may/a.png", "Racing/may/b.png")
    for rows in (folders.list_images(tmp_path), folders.list_for_scoring(tmp_path)):
        assert [row.label for row in rows] == ["Racing", name]


def test_test_goes_before_val(tmp_path):
    make(tmp_path, "train/cat/a.png", "val/cat/b.png", "test/cat/c.png")
    with pytest.warns(UserWarning, match="Left out 1 images such as .*val/cat/b.png"):
        assert listed(folders.list_images(tmp_path))[1:] == [("test", "cat", "c.png")]


def test_train_alone_is_split_as_a_folder_of_classes(tmp_path):
    make(tmp_path, *(f"train/cat/{i}.png" for i in range(40)))
    rows = folders.list_images(tmp_path)
    assert rows == folders.list_images(tmp_path / "train")
    assert {row.split for row in rows} == {"train", "test"}


def test_classes_may_have_the_names_of_splits(tmp_path):
    names = ["bus", "train", "valid"]
    make(tmp_path, *(f"{name}/{i}.png" for name in names for i in range(5)))
    for rows in (folders.list_images(tmp_path), folders.list_for_scoring(tmp_path)):
        assert [row.label for row in rows] == sorted(names * 5)


def test_hidden_files_and_circles_do_not_count(tmp_path):
    make(tmp_path, "cat/a.jpg", "cat/._a.jpg", ".ipynb_checkpoints/a.jpg", "cat/Thumbs.db")
    (tmp_path / "cat/again").symlink_to(tmp_path)
    assert listed(folders.list_for_scoring(tmp_path)) == [("test", "cat", "a.jpg")]


@pytest.mark.parametrize(
    ("name", "reason"), [("cat/b.HEIC", "save them as JPEG"), ("b.jpg", "the folder of no class")]
)
def test_images_that_are_left_out_are_named(name, reason, tmp_path):
    with pytest.warns(UserWarning, match=f"Left out 1 images such as .*{name}.*{reason}"):
        assert len(folders.list_for_scoring(make(tmp_path, "cat/a.jpg", name))) == 1


def test_images_without_classes_cannot_be_scored(tmp_path):
    with pytest.raises(ValueError, match="`gossamer classify` takes images without classes"):
        folders.list_for_scoring(make(tmp_path, "a.jpg"))


def test_no_class_vanishes_but_a_stored_run_keeps_its_listing(tmp_path):
    make(tmp_path, "cat/a.jpg", "fox/download.jfif", "owl/2023/may/a.jpg", "owl/@eaDir/a.jpg")
    assert [row.label for row in folders.list_images(tmp_path)] == ["cat", "fox", "owl"]
    assert [row.label for row in folders.list_images(tmp_path, ImageRules.V0_5)] == ["cat"]


def test_other_files_and_classes_without_images_are_counted(tmp_path):
    make(tmp_path, "cat/a.jpg", "fox/a.psd", "fox/b")
    with pytest.warns(UserWarning, match="Left out") as caught:
        folders.list_images(tmp_path)
    files, classes = (str(x.message) for x in caught)
    assert "1 .psd, 1 without a suffix" in files
    assert "no image is read: ['fox']" in classes


@pytest.mark.parametrize("tops", [["pets"], ["Training"], ["seg_train", "seg_val"]])
def test_wrappers_and_splits_are_not_taken_for_classes(tops, tmp_path):
    make(tmp_path, *(f"{top}/{name}/a.jpg" for top in tops for name in ("cat", "dog")))
    with pytest.raises(ValueError, match="give the folder that holds the classes"):
        folders.list_images(tmp_path)


@pytest.mark.parametrize(
    "others", [["test/cat/b.jpg"], ["runs/one/curves.png", "runs/one/versions.json"]]
)
def test_a_test_set_or_a_run_beside_the_classes_is_no_class(others, tmp_path):
    with pytest.warns(UserWarning, match="Left out"):
        rows = folders.list_images(make(tmp_path, "cat/a.jpg", *others))
    assert listed(rows) == [("train", "cat", "a.jpg")]
