"""Warnings have one category, and name the line of the user's code."""

import linecache
import re
import threading
import warnings
from pathlib import Path

import jax
import jax.numpy as jnp
import optax
import pytest

import gossamer
from gossamer.core.guards import user_warnings


def test_a_traced_transform_warns_at_the_users_line():
    optimizer = optax.chain(gossamer.local_steps(optax.sgd(0.1), 2, axis_name=None))
    mesh = jax.make_mesh((2,), ("data",))
    params = jax.device_put(jnp.ones(4), jax.NamedSharding(mesh, jax.P()))
    state = optimizer.init(params)
    with pytest.warns(gossamer.GossamerUserWarning, match="axis_name=None") as caught:
        jax.jit(optimizer.update).trace(params, state, params)
    assert caught[0].filename == __file__
    assert "jax.jit(optimizer.update)" in linecache.getline(__file__, caught[0].lineno)
    assert user_warnings.find_origin(caught[0].message, __file__).endswith("surroundings.py")


def test_a_script_is_user_code():
    script = compile("\nwarn('careful')", "train.py", "exec")
    with pytest.warns(UserWarning, match="careful") as caught:
        exec(script, {"__name__": "__main__", "warn": user_warnings.warn})
    assert (caught[0].filename, caught[0].lineno) == ("train.py", 2)


def test_a_thread_without_user_code_warns_too():
    thread = threading.Thread(target=user_warnings.warn, args=("careful",))
    with warnings.catch_warnings(record=True, action="always") as caught:
        thread.start()
        thread.join()
    assert [x.category for x in caught] == [gossamer.GossamerUserWarning]


@pytest.mark.checkout
def test_only_faulty_installations_have_another_category():
    root = Path(gossamer.__file__).parent
    folders = (
        "cli",
        "core",
        "language",
        "papers",
        "physics",
        "speech",
        "standalone",
        "testing",
        "vision",
    )
    paths = [path for folder in folders for path in (root / folder).rglob("*.py")]
    direct = {path.stem for path in paths if re.search(rb"\bwarnings\.warn\(", path.read_bytes())}
    assert direct == {"installation", "user_warnings"}
