"""Only what gossamer wrote is an entry. Those of a release are in tests/released."""

import os
import shutil

import pytest

from gossamer.core.files import cache_entries, cache_kinds, caching

A, B = 32 * "a", 32 * "b"
# For each kind a folder and a file, with names as gossamer gives them.
FAMILIAR = {
    cache_kinds.MODELS: (f"whisper/{A}", "4-bits.safetensors"),
    cache_kinds.PROGRAMS: ("compiled/0-1.0", f"{A}.program"),
    cache_kinds.DIGESTS: ("digests", A),
    cache_kinds.SOURCES: ("sources", f"{A}.json"),
    cache_kinds.GRAPHS: ("graphs", f"{A}.safetensors"),
    cache_kinds.INDEXES: (f"indexes/index-{A[:16]}-{A[:16]}", "basis.safetensors"),
    cache_kinds.EXPORTS: (f"onnx/{A}", "model.onnx"),
    cache_kinds.FRAMES: (f"trunks/{A[:16]}", f"{A}.npy"),
    cache_kinds.PACKAGES: (f"packages/{A}", "texts.whl"),
    cache_kinds.PREPARED: ("cifar10", "3.0.2/dataset_info.json"),
}
each_kind = pytest.mark.parametrize("kind", cache_kinds.KINDS, ids=lambda kind: kind.description)


def write(path, content="{}"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)
    return path


def list_names(root):
    return [entry.name for entry in cache_entries.list_entries(root)]


@each_kind
def test_familiar_names_make_no_entry_even_after_gossamer_has_used_the_folder(kind, tmp_path):
    name, file = FAMILIAR[kind]
    mine = write(tmp_path / name / file)
    cache_entries.claim(tmp_path / name, kind)
    cache_entries.remove(tmp_path / name, kind)
    cache_entries.keep_within(tmp_path, 0, tmp_path)
    assert list_names(tmp_path) == []
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [mine]


@each_kind
def test_a_claimed_folder_is_listed_and_removed(kind, tmp_path):
    name, file = FAMILIAR[kind]
    cache_entries.claim(tmp_path / name, kind)
    write(tmp_path / name / file)
    write(tmp_path / name / ".draft.0123456789abcdef.part")
    assert list_names(tmp_path) == [name]
    cache_entries.remove(tmp_path / name, kind)
    assert not (tmp_path / name).exists()


@each_kind
def test_what_a_user_has_put_into_an_entry_stays(kind, tmp_path):
    name, file = FAMILIAR[kind]
    folder = tmp_path / name
    cache_entries.claim(folder, kind)
    ours = write(folder / file)
    (size,) = (entry.size for entry in cache_entries.list_entries(tmp_path))
    mine = [write(folder / "figure.svg"), write(folder / "notes/today.txt")]
    mine.append(write(tmp_path / "elsewhere" / file))
    (folder / "blocks").symlink_to(tmp_path / "elsewhere")
    assert [entry.size for entry in cache_entries.list_entries(tmp_path)] == [size]

    cache_entries.remove(folder, kind)
    assert not ours.exists()
    assert all(path.exists() for path in [*mine, folder / "blocks"])
    assert list_names(tmp_path) == []
    write(folder / file)
    assert list_names(tmp_path) == [name]


def test_a_copy_under_another_name_and_a_link_are_the_users(tmp_path):
    cache_entries.claim(tmp_path / "cifar10", cache_kinds.PREPARED)
    shutil.copytree(tmp_path / "cifar10", tmp_path / "backup")
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts/cifar10").symlink_to(tmp_path / "cifar10")
    assert list_names(tmp_path) == ["cifar10"]


def test_new_programs_displace_only_programs(tmp_path):
    former = caching.open_program_folder(tmp_path, "former")
    write(former / f"{B}.program")
    mine = [write(tmp_path / "main.o"), write(tmp_path / f"{os.geteuid()}-mine/{B}.program")]
    assert caching.open_program_folder(tmp_path, "new")
    assert not former.exists()
    assert all(path.exists() for path in mine)
