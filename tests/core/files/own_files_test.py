import contextvars
import os
import resource
import signal

import pytest

from gossamer.core.files import own_files, whole_file


def write(path, text, *, overwrite=False):
    with own_files.protect([path], overwrite=overwrite):
        whole_file.write_text(path, text)


@pytest.mark.parametrize("name", ["page", "two\nlines", "schön"])
def test_a_file_is_replaced_until_it_is_edited(name, tmp_path):
    path = tmp_path / name
    path.touch()  # as by `mktemp`
    write(path, "first")
    write(path, "second")
    path.write_text("corrected")
    with pytest.raises(ValueError, match=r"not replaced, .* `--overwrite`"):
        write(path, "third")
    assert path.read_text() == "corrected"
    write(path, "third", overwrite=True)
    write(path, "fourth")
    assert path.read_text() == "fourth"


def test_a_moved_folder_keeps_its_record_and_a_renamed_file_is_the_users(tmp_path):
    (tmp_path / "old").mkdir()
    write(tmp_path / "old/page", "first")
    folder = (tmp_path / "old").rename(tmp_path / "new")
    write(folder / "page", "second")
    best = (folder / "page").rename(folder / "best")
    assert own_files.find_users_files([best]) == [best]


def test_a_link_is_judged_by_its_target(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path / "notes")
    write(tmp_path / "link", "first")
    write(tmp_path / "notes", "second")
    (tmp_path / "notes").write_text("mine")
    with pytest.raises(ValueError, match="link: not replaced"):
        write(tmp_path / "link", "third")


def test_a_record_that_is_a_link_is_not_written(tmp_path):
    (tmp_path / "notes").write_text("mine")
    (tmp_path / own_files.RECORD).symlink_to(tmp_path / "notes")
    write(tmp_path / "page", "first")
    assert (tmp_path / "notes").read_text() == "mine"


def test_an_edit_during_the_work_stays(tmp_path):
    path = tmp_path / "page"
    with own_files.protect([path], overwrite=False):
        path.write_text("mine")
        with pytest.raises(ValueError, match="page: not replaced"):
            whole_file.write_text(path, "result")
    assert list(tmp_path.iterdir()) == [path]
    assert path.read_text() == "mine"


@pytest.mark.parametrize("is_renamed", [False, True])
def test_an_interruption_at_the_rename_leaves_a_known_file(is_renamed, tmp_path, monkeypatch):
    path, replace = tmp_path / "page", os.replace
    write(path, "first")

    def interrupt(*paths):
        if is_renamed:
            replace(*paths)
        raise KeyboardInterrupt

    monkeypatch.setattr(os, "replace", interrupt)
    with pytest.raises(KeyboardInterrupt):
        write(path, "second")
    assert path.read_text() == ("second" if is_renamed else "first")
    assert not own_files.find_users_files([path])


def test_other_files_and_later_writes_are_not_recorded(tmp_path):
    with own_files.protect([tmp_path / "page"], overwrite=False):
        whole_file.write_text(tmp_path / "state", "1")
    whole_file.write_text(tmp_path / "page", "2")
    assert not (tmp_path / own_files.RECORD).exists()


def test_a_full_disk_leaves_no_output_without_its_line(tmp_path):
    paths = [tmp_path / f"{number}.txt" for number in range(20)]
    usual_handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    usual_limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (500, usual_limits[1]))  # ends within a line
    try:
        with pytest.raises(OSError, match="too large"):
            [write(path, "hello") for path in paths]
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, usual_limits)
        signal.signal(signal.SIGXFSZ, usual_handler)
    assert not own_files.find_users_files(paths)
    for path in reversed(paths):
        write(path, "hello")
    assert not own_files.find_users_files(paths)


def test_a_record_that_cannot_be_written_does_not_stop_the_command(tmp_path):
    (tmp_path / own_files.RECORD).mkdir()
    write(tmp_path / "page", "first")
    assert (tmp_path / "page").read_text() == "first"


def test_a_repetition_neither_reads_the_record_for_each_file_nor_lengthens_it(
    tmp_path, monkeypatch
):
    paths, reads = [tmp_path / f"{number}.txt" for number in range(20)], []
    read_record = own_files._read_record
    monkeypatch.setattr(own_files, "_read_record", lambda x: reads.append(x) or read_record(x))
    for _ in range(2):
        with own_files.protect(paths, overwrite=False):
            for path in paths:
                whole_file.write_text(path, "hello")
    assert len(reads) <= 4
    assert len((tmp_path / own_files.RECORD).read_bytes().splitlines()) == len(paths)


def test_what_another_command_has_written_meanwhile_is_replaced(tmp_path):
    path = tmp_path / "page"
    with own_files.protect([path], overwrite=False):
        contextvars.Context().run(write, path, "of the other")
        whole_file.write_text(path, "ours")
    assert path.read_text() == "ours"


def test_a_long_list_is_cut(tmp_path):
    message = own_files.describe([tmp_path / f"{number}.srt" for number in range(25)])
    assert "9.srt and 15 more: not replaced" in message
