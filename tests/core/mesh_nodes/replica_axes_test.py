"""Resuming a program's own replicas on a mesh of another shape is reported."""

import jax
import numpy as np
import pytest

import gossamer
from gossamer.core.training import Checkpointer


def take_a_step(folder, shape):
    mesh = gossamer.make_mesh(shape, ("site", "host"))
    template = {"step": np.zeros(8, np.int32), "weights": np.zeros((8, 2), np.float32)}
    with Checkpointer(folder) as checkpointer:
        step, state = checkpointer.restore(template)
        state = jax.device_put(state, jax.NamedSharding(mesh, jax.P(mesh.axis_names)))
        checkpointer.step(step + 1, state)
    return template


@pytest.mark.slow
def test_another_mesh_shape_is_logged_once(tmp_path, caplog):
    take_a_step(tmp_path, (2, 4))
    take_a_step(tmp_path, (2, 4))
    assert "mesh of shape" not in caplog.text
    template = take_a_step(tmp_path, (4, 2))
    assert caplog.text.count("mesh of shape (2, 4), and are now on one of shape (4, 2)") == 1
    assert gossamer.from_checkpoint(tmp_path / "3", template).keys() == template.keys()
