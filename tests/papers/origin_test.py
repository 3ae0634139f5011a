"""A measurement names the commit of its code, and never one that lacks that code."""

import subprocess

import pytest

from gossamer.papers import origin


def git(folder, *words):
    author = "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=0"
    return subprocess.check_output(["git", *author, *words], cwd=folder, text=True).strip()


@pytest.fixture
def checkout(tmp_path):
    (tmp_path / "code.py").write_text("rate = 1")
    git(tmp_path, "init", "--quiet")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "--quiet", "--message", "Begin")
    git(tmp_path, "tag", "--annotate", "--message", "A release", "v1")
    return tmp_path


def test_a_checkout_names_its_commit(checkout):
    assert origin.of_this_process(checkout)["commit"] == git(checkout, "rev-parse", "HEAD")[:8]


def test_an_edited_checkout_says_so(checkout):
    (checkout / "code.py").write_text("rate = 20")
    assert origin.of_this_process(checkout)["commit"].endswith("-dirty")


def test_a_package_inside_the_users_repository_names_its_release(checkout):
    (package := checkout / "site-packages/gossamer").mkdir(parents=True)
    made_by = origin.of_this_process(package)
    assert made_by["commit"] is None
    summary = origin.summarize([(made_by, 50.0), (made_by, 70.0)])
    assert f"release {made_by['release']}" in origin.describe(summary)
    assert "2.0 CPU minutes" in origin.describe(summary)
