"""Pytrees of parameters: the names, sizes and precision of their leaves, and noise of their shape.

A leaf is named by its key path, joined by slashes.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer

PARTS = 8  # in which `normal_like` draws its noise; few, since on a GPU they come one after another


def initialize(network: Any, key: jax.Array, *inputs: Any) -> Any:
    """Initializes a flax module in one program, which compiles in half the time of eager mode.

    `inputs` may be `jax.ShapeDtypeStruct`; the forward pass is not run.
    """
    return run_once(lambda key: network.lazy_init(key, *inputs), key)


def run_once(function: Callable[..., Any], *arguments: Any) -> Any:
    """Jits and calls a function whose compilation takes longer than its run.

    On a CPU, backend optimization is turned off, which halves the time.
    """
    # A new array is a tracer only inside another `jit`.
    if isinstance(jnp.zeros(()), Tracer) or jax.default_backend() != "cpu":
        return jax.jit(function)(*arguments)  # part of another program, which has its own options
    options = {"xla_backend_optimization_level": 0}
    return jax.jit(function, compiler_options=options)(*arguments)


def normal_like(key: jax.Array, tree: Any) -> Any:
    """Draws independent standard normal noise with the structure, shapes and dtypes of a tree.

    All leaves are slices of one flat draw: on a CPU, XLA takes up to 1.5 seconds to compile a 4-D
    draw, and a network has dozens. The draw runs in a loop, or else XLA would recompute the values
    at each use, for a batch norm once per pixel.

    Example:
        >>> from gossamer.core.jax_tools.trees import normal_like
        >>> noise = normal_like(jax.random.key(0), {"kernel": jnp.ones((3, 3, 8, 8))})
    """
    leaves, structure = jax.tree.flatten(tree)
    if not leaves:
        return tree
    sizes = [math.prod(jnp.shape(leaf)) for leaf in leaves]
    dtype = jnp.result_type(*leaves)
    part_size = (sum(sizes) + PARTS - 1) // PARTS  # rounded up, so that the parts cover all leaves
    keys = jax.random.split(key, PARTS)
    parts = jax.lax.map(lambda key: jax.random.normal(key, (part_size,), dtype), keys)
    drawn = parts.reshape(-1)
    pieces, start = [], 0
    for leaf, size in zip(leaves, sizes, strict=True):
        piece = drawn[start : start + size].reshape(jnp.shape(leaf))
        pieces.append(piece.astype(jnp.result_type(leaf)))
        start += size
    return jax.tree.unflatten(structure, pieces)


def join(path: Any) -> str:
    """A key path of JAX as a name, such as ``"encoder_1/kernel"``."""
    return jax.tree_util.keystr(path, simple=True, separator="/")


def named_leaves(tree: Any, is_leaf: Callable[[Any], bool] | None = None) -> list[tuple[str, Any]]:
    """The leaves of a tree with their names, in the order of JAX."""
    return [(join(path), leaf) for path, leaf in jax.tree.leaves_with_path(tree, is_leaf=is_leaf)]


def nest(named: Mapping[str, Any]) -> dict[str, Any]:
    """Builds nested dictionaries from slash-separated names; undoes `named_leaves`."""
    tree: dict[str, Any] = {}
    for name, leaf in named.items():
        *path, last = name.split("/")
        branch = tree
        for key in path:
            branch = branch.setdefault(key, {})
        branch[last] = leaf
    return tree


def find[Node](tree: Any, kind: type[Node]) -> list[Node]:
    """The nodes of a type in a tree, such as the states of one transform in an optax chain."""
    nodes = jax.tree.leaves(tree, is_leaf=lambda node: isinstance(node, kind))
    return [node for node in nodes if isinstance(node, kind)]


def materialize(tree: Any) -> Any:
    """Replaces each `jax.ShapeDtypeStruct` by zeros, since optax lets `init` take mere shapes."""

    def as_array(leaf: Any) -> Any:
        if isinstance(leaf, jax.ShapeDtypeStruct):
            return jnp.zeros(leaf.shape, leaf.dtype, device=leaf.sharding)
        return leaf

    return jax.tree.map(as_array, tree)


def wide_dtype(x: Any) -> jnp.dtype:
    """Returns the dtype in which to sum an array: float32, or its own if that is more precise."""
    return jnp.promote_types(jnp.result_type(x), jnp.float32)


def widen(tree: Any) -> Any:
    """Converts each array to float32, unless it is more precise already."""
    return jax.tree.map(lambda x: jnp.asarray(x, wide_dtype(x)), tree)


def wide_zeros(tree: Any) -> Any:
    """Returns zeros like each array, in its `wide_dtype`."""
    return jax.tree.map(lambda x: jnp.zeros_like(x, wide_dtype(x)), tree)


def count_bytes(tree: Any) -> int:
    """Returns the size of all arrays of a tree."""
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))


def is_traced(tree: Any) -> bool:
    """Tells whether a transformation such as `jax.jit` hides the values of any leaf."""
    return any(isinstance(leaf, Tracer) for leaf in jax.tree.leaves(tree))


def is_placeholder(params: Any) -> bool:
    """Whether `params` is the placeholder that ``optax.tree.map_params`` passes to `init`."""
    return type(params).__module__.startswith("optax.tree_utils")


def refuse_complex(tree: Any, method: str) -> None:
    """Raises a TypeError if a method for real numbers is given complex arrays."""
    if any(jnp.issubdtype(x.dtype, jnp.complexfloating) for x in jax.tree.leaves(tree)):
        raise TypeError(
            f"{method} needs real weights, got complex ones; store their real and imaginary parts "
            "as two arrays, and join them in the model with jax.lax.complex."
        )
