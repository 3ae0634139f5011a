import os

import jax
import numpy as np
import pytest
from jax.experimental.compilation_cache import compilation_cache

from gossamer.core.programs import compiled


@pytest.fixture
def load(tmp_path):
    """Loads and calls a function; gives its result and whether it had to be traced."""

    def call(x, name="double", folder=tmp_path):
        traced = []

        def double(x):
            traced.append(x)
            return [2 * x, [x + 1]]

        found = compiled.load(folder, (), name, double, [x])(x)
        assert jax.tree.map(float, jax.tree.map(np.max, found)) == [2 * x.max(), [x.max() + 1]]
        return bool(traced)

    kept = jax.config.jax_compilation_cache_dir
    jax.config.update("jax_compilation_cache_dir", None)
    compilation_cache.reset_cache()
    yield call
    jax.config.update("jax_compilation_cache_dir", kept)
    compilation_cache.reset_cache()


@pytest.mark.slow
def test_programs_of_the_cache_of_jax_still_run(tmp_path):
    x = np.ones(3, np.float32)
    for folder in ("a", "b", "b"):
        (found,) = compiled.load(tmp_path / folder, (), "triple", lambda x: [3 * x], [x])(x)
        assert found.tolist() == [3, 3, 3]


@pytest.mark.slow
def test_a_program_is_traced_once_for_its_name_and_shapes(load):
    x = np.arange(3, dtype=np.float32)
    assert [load(x), load(x + 1), load(x[:2]), load(x, "other")] == [True, False, True, True]


@pytest.mark.slow
@pytest.mark.parametrize("damage", [lambda x: x[:-9], lambda x: b"", lambda x: b"\xff" + x])
def test_a_damaged_file_is_made_anew(load, tmp_path, damage):
    x = np.ones(3, np.float32)
    load(x)
    (path,) = tmp_path.glob("*/*.program")
    path.write_bytes(damage(path.read_bytes()))
    assert [load(x), load(x)] == [True, False]


@pytest.mark.slow
def test_it_runs_where_nothing_can_be_kept(load, tmp_path):
    (tmp_path / "file").touch()
    assert load(np.ones(3, np.float32), folder=tmp_path / "file/programs")


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["*", "*/*.program"])
def test_a_program_that_others_can_write_is_not_loaded(load, tmp_path, pattern):
    x = np.ones(3, np.float32)
    load(x)
    (path,) = tmp_path.glob(pattern)
    path.chmod(0o777)
    assert [load(x), load(x)] == [True, False]


@pytest.mark.slow
def test_a_program_of_another_user_is_not_loaded_and_stays(load, tmp_path, monkeypatch):
    x = np.ones(3, np.float32)
    load(x)
    (folder,) = tmp_path.iterdir()
    another = os.geteuid() + 1
    planted = folder.rename(tmp_path / f"{another}-{folder.name.partition('-')[2]}")
    monkeypatch.setattr(os, "geteuid", lambda: another)
    assert load(x)
    assert planted.exists()


@pytest.mark.slow
def test_programs_of_another_version_go(load, tmp_path, monkeypatch):
    x = np.ones(3, np.float32)
    load(x)
    (former,) = tmp_path.iterdir()
    monkeypatch.setattr(compiled, "_digest_code", lambda _: "0" * 64)
    assert load(x)
    assert not former.exists()
