"""Noise of the form of parameters, and the names of leaves, spelled out."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.stats

from gossamer.core.jax_tools.trees import join, named_leaves, nest, normal_like
from gossamer.core.quantization.tensor import Quantized

TREE = {
    "kernel": jnp.zeros((3, 3, 8, 40)),
    "bias": jnp.zeros(40, jnp.bfloat16),
    "scalar": jnp.zeros(()),
    "empty": jnp.zeros((0, 4)),
}


@pytest.mark.release
def test_shapes_and_dtypes_are_those_of_the_tree(key):
    found = normal_like(key, TREE)
    assert jax.tree.map(jnp.shape, found) == jax.tree.map(jnp.shape, TREE)
    assert jax.tree.map(lambda x: x.dtype, found) == jax.tree.map(lambda x: x.dtype, TREE)
    assert normal_like(key, {}) == {}


@pytest.mark.slow
def test_numbers_are_standard_normal_and_differ_between_leaves(key):
    found = normal_like(key, [jnp.zeros((50, 20)), jnp.zeros((20, 50))])
    first, second = (np.asarray(x).ravel() for x in found)
    assert scipy.stats.kstest(np.concatenate([first, second]), "norm").pvalue > 0.01
    assert abs(np.corrcoef(first, second)[0, 1]) < 0.1


@pytest.mark.slow
def test_keys_decide_also_under_jit(key):
    found = normal_like(key, TREE)
    compiled = jax.jit(normal_like)(key, TREE)
    for eager, jitted in zip(jax.tree.leaves(found), jax.tree.leaves(compiled), strict=True):
        np.testing.assert_allclose(*(np.asarray(x, np.float32) for x in (eager, jitted)), rtol=1e-6)
    other = normal_like(jax.random.key(1), TREE)
    assert (np.asarray(found["kernel"]) != np.asarray(other["kernel"])).all()


@pytest.mark.slow
def test_numbers_are_as_wide_as_the_widest(key):
    with jax.enable_x64(True):
        found = normal_like(key, [jnp.zeros(4, jnp.float64), jnp.zeros(4, jnp.float32)])
    assert [x.dtype for x in found] == [jnp.float64, jnp.float32]


@pytest.mark.slow
def test_integers_are_refused(key):
    with pytest.raises(ValueError, match="float"):
        normal_like(key, {"codes": jnp.zeros(3, jnp.int8)})


class State(NamedTuple):
    step: int
    moments: dict


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tree", "expected"),
    [
        ({"b": 1, "a": {"kernel": 2, "bias": 3}}, [("a/bias", 3), ("a/kernel", 2), ("b", 1)]),
        ({"layers": [{"w": 1}, {"w": 2}]}, [("layers/0/w", 1), ("layers/1/w", 2)]),
        ((1, [2, (3,)]), [("0", 1), ("1/0", 2), ("1/1/0", 3)]),
        (State(1, {"mu": 2}), [("step", 1), ("moments/mu", 2)]),
        ({3: {"x": 1}}, [("3/x", 1)]),
        ({"a": None, "b": {}, "c": 1}, [("c", 1)]),
        (7, [("", 7)]),
        ({}, []),
    ],
)
def test_names_of_leaves(tree, expected):
    assert named_leaves(tree) == expected
    assert [leaf for _, leaf in named_leaves(tree)] == jax.tree.leaves(tree)


@pytest.mark.parametrize("tree", [{"b": 1, "a": {"kernel": 2, "c": {"bias": 3}}}, {}])
def test_nest_undoes_names(tree):
    assert nest(dict(named_leaves(tree))) == tree


def test_join_is_the_name_of_a_path_of_jax():
    tree = {"encoder_1": {"kernel": 0.0}, "joiner": [0.0]}
    assert jax.tree.map_with_path(lambda path, _: join(path), tree) == {
        "encoder_1": {"kernel": "encoder_1/kernel"},
        "joiner": ["joiner/0"],
    }


@pytest.mark.slow
def test_is_leaf_stops_the_descent():
    tensor = Quantized(jnp.ones((2, 3)), jnp.asarray(0.5), 4, 7)
    tree = {"kernel": tensor, "bias": 1.0}
    assert [name for name, _ in named_leaves(tree)] == ["bias", "kernel/codes", "kernel/scale"]
    found = named_leaves(tree, is_leaf=lambda leaf: isinstance(leaf, Quantized))
    assert found == [("bias", 1.0), ("kernel", tensor)]


def test_names_the_leaves_of_shapes():
    tree = jax.eval_shape(lambda: {"a": jnp.zeros(3)})
    assert named_leaves(tree) == [("a", jax.ShapeDtypeStruct((3,), jnp.float32))]
