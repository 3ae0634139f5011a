"""Sharded arrays give what an SVD gives for each of their matrices, by all-to-alls alone."""

import math

import jax
import numpy as np
import pytest
from jax import P
from optax.contrib import MuonDimensionNumbers

import gossamer
from gossamer.core.gradient_compression import whole_matrices
from gossamer.core.wire import hlo, volume

from .newton_schulz_test import by_svd

UP, DOWN = ((8, 32), P("fsdp"), (0,), (1,)), ((32, 8), P(None, "fsdp"), (0,), (1,))
# Arrays as (shape, sharding, row axes, column axes), and the number of rounds on 4 x 2 devices.
CASES = {
    "scanned": ([((8, 8, 32), P(None, "fsdp"), (1,), (2,))], 2),
    "a count that is not divided": ([((10, 32, 8), P(None, "fsdp"), (1,), (2,))], 3),
    "fewer layers than devices": ([((3, 8, 8), P(None, None, "fsdp"), (1,), (2,))], 1),
    "unscanned": ([UP, DOWN] * 3, 2),
    "a single matrix": ([UP], 1),
    "tensor parallel": ([((16, 9, 4, 2), P("fsdp", None, "tensor"), (0,), (2, 3))], 2),
    "two axes on one side": ([((8, 16, 8), P(None, ("tensor", "fsdp")), (1,), (2,))], 1),
    "whole experts": ([((3, 8, 8, 16), P(None, ("fsdp", "tensor")), (2,), (3,))], 0),
    "shared experts": ([((4, 6, 8, 16), P("tensor", None, "fsdp"), (2,), (3,))], 3),
}


def check(cases):
    """Compares the results, and returns the messages between devices."""
    mesh, draw = gossamer.make_mesh((4, 2), ("fsdp", "tensor")), np.random.default_rng(0).normal
    shapes, specs, rows, columns = map(list, zip(*cases, strict=True))
    arrays = [draw(size=shape).astype("f4") for shape in shapes]
    axes = list(map(MuonDimensionNumbers, rows, columns))
    with jax.set_mesh(mesh):
        sharded = jax.device_put(arrays, specs)
        run = jax.jit(lambda x: whole_matrices.orthogonalize(x, axes, specs, fast=True))
        compiled = run.lower(sharded).compile()
        results = compiled(sharded)

    def as_matrices(array, axes):
        sides = [math.prod(array.shape[i] for i in side) for side in axes]
        moved = axes[0] + axes[1]
        return np.moveaxis(np.asarray(array), moved, range(-len(moved), 0)).reshape(-1, *sides)

    for found, array, each in zip(results, arrays, axes, strict=True):
        # Newton-Schulz multiplies a rounding by up to 3.4^5 = 500.
        expected = by_svd(as_matrices(array, each))
        np.testing.assert_allclose(as_matrices(found, each), expected, atol=5e-5)
    return volume.list_messages(hlo.read(compiled), np.arange(8))


@pytest.mark.sampled(0, 4)
@pytest.mark.parametrize("name", CASES)
def test_a_round_takes_two_messages(name, monkeypatch):
    monkeypatch.setattr(whole_matrices, "_ROUND_ELEMENTS", 1)
    cases, num_rounds = CASES[name]
    messages = check(cases)
    assert {x.kind for x in messages} <= {"all-to-all"}
    assert sum(x.times for x in messages) == 2 * num_rounds


@pytest.mark.slow
def test_a_matrix_too_large_for_a_device_stays_sharded(monkeypatch):
    monkeypatch.setattr(whole_matrices, "_AFFORDABLE_ELEMENTS", 1)
    assert {x.kind for x in check([((8, 32), P(None, "fsdp"), (0,), (1,))])} == {"all-reduce"}
