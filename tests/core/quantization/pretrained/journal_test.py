"""The `checkpoints` of `quantize_pretrained` resume the same call, and no other."""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import chex
import jax
import numpy as np
import pytest

import gossamer
from gossamer.core.files import locks

from ....arrays import draw

PARAMS = {"up": draw(2, 32, 32) / 6, "down": draw(2, 32, 32, seed=1) / 6}
BATCHES = [*draw(2, 64, 32, seed=2)]


def calibrate(activation, folder, params=PARAMS, **options):
    def apply(params, x):
        def layer(x, own):
            return x + activation(x @ own["up"]) @ own["down"], None

        return jax.lax.scan(layer, x, params)[0]

    options |= {"checkpoints": folder, "compare": False, "show_progress": False}
    return gossamer.quantize_pretrained(apply, params, BATCHES, **options).params


def list_files(folder):
    return {path.name: path.stat().st_mtime_ns for path in folder.iterdir()}


def in_python(function):
    return lambda x: jax.pure_callback(lambda x: function(np.asarray(x)), x, x)


@pytest.mark.release
@pytest.mark.parametrize(
    ("mistake", "mended", "options"),
    [
        (jax.nn.sigmoid, jax.nn.silu, {"policy": gossamer.q4_0()}),
        (in_python(np.cos), in_python(np.tanh), {"weight_bits": 8, "activation_bits": 32}),
    ],
    ids=["jax", "callback"],
)
def test_changed_code_is_calibrated_again_and_nothing_is_deleted(
    mistake, mended, options, tmp_path
):
    stale = calibrate(mistake, tmp_path, **options)
    old_files = list_files(tmp_path)
    found = calibrate(mended, tmp_path, **options)
    chex.assert_trees_all_equal(found, calibrate(mended, None, **options))
    assert not np.array_equal(found["down"].codes.scale, stale["down"].codes.scale)

    all_files = list_files(tmp_path)
    assert old_files.items() < all_files.items()
    chex.assert_trees_all_equal(calibrate(mistake, tmp_path, **options), stale)
    assert list_files(tmp_path) == all_files  # That call has only read.


@pytest.mark.release
def test_resumed_layers_keep_their_explicit_sharding(tmp_path):
    with jax.set_mesh(jax.make_mesh((2,), ("model",), (jax.sharding.AxisType.Explicit,))):
        params = {"up": jax.device_put(PARAMS["up"], jax.P(None, None, "model"))}
        params["down"] = jax.device_put(PARAMS["down"], jax.P())

        def activation(x):
            return jax.sharding.reshard(jax.nn.relu(x), jax.P())

        expected = calibrate(activation, tmp_path, params, weight_bits=8)
        files = list_files(tmp_path)
        (tmp_path / max(files, key=files.get)).unlink()
        found = calibrate(activation, tmp_path, params, weight_bits=8)
    chex.assert_trees_all_equal(*jax.device_get((found, expected)))
    assert jax.tree.map(jax.typeof, found) == jax.tree.map(jax.typeof, expected)


@pytest.mark.release
def test_two_processes_resume_together(tmp_path, free_address):
    command = [sys.executable, Path(__file__).with_name("two_hosts.py"), free_address()]
    with contextlib.ExitStack() as stack:
        stack.enter_context(locks.sole_writer(tmp_path / "busy"))
        hosts = []
        for index in "01":
            options = {"stdout": subprocess.PIPE, "env": os.environ | {"PYTHONHASHSEED": index}}
            hosts.append(
                stack.enter_context(subprocess.Popen([*command, index, tmp_path], **options))
            )
            stack.callback(hosts[-1].kill)
        outputs = [host.communicate(timeout=280)[0] for host in hosts]
    assert [host.returncode for host in hosts] == [0, 0]
    first, second = (json.loads(output.splitlines()[-1]) for output in outputs)

    # Both weights are quantized; then only the one whose file was damaged; with equal results.
    resumed = [["first", "second"], ["second"], True]
    assert first == {"shared folder": resumed, "own folders": resumed, "busy": "refused"}
    assert second == first | {"alone": ["first", "second"]}
    counts = {name: len(list_files(tmp_path / name)) for name in ("shared", "0", "1", "alone")}
    assert counts == {"shared": 2, "0": 2, "1": 0, "alone": 2}
