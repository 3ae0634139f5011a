"""The cache of the tests' programs keeps what is of use."""

import os
import time

from . import program_cache


def test_empty_and_long_unused_programs_are_pruned(tmp_path):
    for name, content in ("used-cache", "x"), ("unused-cache", "x"), ("empty-cache", ""), ("a", ""):
        (tmp_path / name).write_text(content)
    long_ago = time.time() - program_cache.UNUSED_SECONDS - 60
    os.utime(tmp_path / "unused-cache", (long_ago, long_ago))
    os.utime(tmp_path / "used-cache", (time.time(), long_ago))
    program_cache.prune(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {"used-cache", "a"}
