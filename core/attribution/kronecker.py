"""EK-FAC: an approximate inverse Fisher matrix, diagonal in a Kronecker-factored eigenbasis.

A dense layer y_t = W^T a_t + b has the gradient G_n = sum_t [a_t; 1] delta_t^T of example n, delta
being the loss's gradient with respect to y.  With the eigenvectors U of E[a a^T] and V of
E[delta delta^T], the second moment of vec(G) is taken for diagonal:

    (F + damping)^-1 G = U ( (U^T G V) / (Lambda + damping) ) V^T,   Lambda = E[(U^T G_n V)^2].

Both a and delta come out of one forward and backward pass, in which zeros are added to the outputs
of the layers ("taps").  All other parameters, such as embeddings and normalization, are inverted by
the diagonal E[g^2]: none is left out.

With the loss of the data's labels this is the empirical Fisher matrix, which vanishes with the loss
of examples that are known by heart: the damping is then all there is.  A loss of several rows gives
the sum of theirs; with a row -sqrt(p_c) log p_c for every class c, where the root has no gradient,
that is the Fisher matrix of the model's own predictions, which is the Gauss-Newton matrix.

For a large network take ``EKFAC(tapped_loss, sampled=True, relative_damping=0.1)`` with
``damping=0``: two passes over the training set, whatever the numbers of classes and queries.

References:
    T. George et al., "Fast Approximate Natural Gradient Descent in a Kronecker-factored
        Eigenbasis", 2018, arXiv:1806.03884.
    R. Grosse et al., "Studying Large Language Model Generalization with Influence Functions",
        2023, arXiv:2308.03296.
"""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ..accelerators import precise
from ..trees import join, named_leaves
from .blocks import Blocks
from .curvature import System
from .directional import fit_blocks

Taps = dict[str, jax.Array]  # by the name of a dense layer
Bases = dict[str, tuple[jax.Array, jax.Array]]  # U and V of each
TOGETHER = 8  # examples whose gradients may exist at once, however large


class _Signals(NamedTuple):
    """The results of a forward and a backward pass over B examples with R rows of the loss."""

    inputs: Taps  # [B, T, in], with a column of ones for a bias
    deltas: Taps  # [B, R, T, out]
    rest: dict[str, jax.Array]  # [B, R, ...], gradients of all other parameters


@dataclass(frozen=True)
class EKFAC:
    """Eigenvalue-corrected K-FAC, the `method` of `influence_function` for large networks.

    It approximates the Fisher matrix of each dense layer in a Kronecker-factored eigenbasis, and
    that of all other parameters by its diagonal.  That takes two passes over the training set,
    which all queries share.  It reaches into the dense layers through `tapped_loss`.

    Example:
        >>> from gossamer.core import attribution
        >>> def tapped_loss(params, taps, example):
        ...     x = example["x"][None]  # [T, in], with one token
        ...     y = x @ params["dense"]["kernel"] + taps.get("dense", 0)
        ...     return jnp.sum((y - example["y"]) ** 2) / 2, {"dense": x}
        >>> loss = lambda params, example: tapped_loss(params, {}, example)[0]
        >>> params = {"dense": {"kernel": jnp.zeros((2, 1))}}
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> method = attribution.EKFAC(tapped_loss, relative_damping=0.1)
        >>> attribution.influence_function(loss, params, train, train, method=method).shape
        (2, 2)
    """

    tapped_loss: Callable[[Any, Taps, Any], tuple[jax.Array, Taps]]
    """``(params, taps, example) -> (loss, inputs)`` of one example: adds taps [T, out], where there
    are such, to the outputs of dense layers, and gives the inputs [T, in] of all of them.  The
    layer "a/b" has the parameters "a/b/kernel" [in, out] and, if any, "a/b/bias" [out].  The loss
    is a scalar, which gives the empirical Fisher matrix, or has rows [R], whose matrices are
    summed.  A default damping comes from the `curvature` of the call, which should match: `Fisher`
    for a scalar, `GaussNewton` for a row -sqrt(p_c) log p_c of each class c."""
    sampled: bool = False
    """One backward pass for a sum of the rows with random signs, instead of one for each row; the
    expected matrix is the same."""
    relative_damping: float = 0.0
    """Further damping, as a share of the mean eigenvalue of all dense layers."""

    def __post_init__(self) -> None:
        if not self.relative_damping >= 0:
            raise ValueError(f"`relative_damping` must be at least 0, got {self.relative_damping}.")

    @precise
    def __call__(self, system: System, vectors: Any, key: jax.Array) -> tuple[Any, jax.Array]:
        """Fits the approximation and inverts it for Q `vectors`; the residuals [Q] are NaN."""
        first, second = jax.random.split(key)
        moments = self._mean(_moments, system, first)
        bases = jax.tree.map(lambda moment: jnp.linalg.eigh(moment)[1], moments)
        spectrum, diagonal = self._mean(functools.partial(_squares, bases), system, second)
        typical = optax.tree.sum(spectrum) / max(1, optax.tree.size(spectrum))
        damping = system.damping + self.relative_damping * typical
        damped = jax.tree.map(lambda x: x + damping, (spectrum, diagonal))
        solutions = jax.lax.map(functools.partial(_solve, bases, *damped), vectors)
        return solutions, jnp.full(len(jax.tree.leaves(vectors)[0]), jnp.nan)

    def _mean(
        self, statistic: Callable[[_Signals, jax.Array], Any], system: System, key: jax.Array
    ) -> Any:
        """Sums ``statistic(signals, weights [B])`` over the training set, B examples at a time."""
        block_size = system.weights.shape[1]
        max_size = fit_blocks(Blocks(block_size), system.params, at_least=TOGETHER).size
        # The largest B that divides a block, and whose per-example gradients fit into memory.
        size = next(size for size in range(max_size, 0, -1) if block_size % size == 0)
        parts = jax.tree.map(
            lambda leaf: leaf.reshape(-1, size, *leaf.shape[2:]),
            (system.blocks, jax.random.split(key, system.weights.shape), system.weights),
        )

        def measure(examples, keys, weights):
            signals = jax.vmap(self._signals, (None, 0, 0))(system.params, examples, keys)
            return statistic(signals, weights)

        def add(total, part):
            return optax.tree.add(total, measure(*part)), None

        shapes = jax.eval_shape(measure, *jax.tree.map(lambda leaf: leaf[0], parts))
        return jax.lax.scan(add, optax.tree.zeros_like(shapes), parts)[0]

    def _signals(self, params: Any, example: Any, key: jax.Array) -> _Signals:
        """The layers' inputs and deltas, and all other gradients, for one example."""
        leaves = dict(named_leaves(params))
        shapes = jax.eval_shape(self.tapped_loss, params, {}, example)[1]
        _check(shapes, leaves)
        # Zeros added to each dense layer's output: the gradients with respect to them are the
        # deltas.
        taps = {
            name: jnp.zeros((shape.shape[0], leaves[f"{name}/kernel"].shape[1]), shape.dtype)
            for name, shape in shapes.items()
        }
        loss, pull_back, inputs = jax.vjp(
            lambda params, taps: self.tapped_loss(params, taps, example), params, taps, has_aux=True
        )
        # A loss may be a vector. Pull back each entry, or one sum of them with random signs, whose
        # gradient has the same second moment in expectation.
        if self.sampled:
            rows = jax.random.rademacher(key, (1, *loss.shape), loss.dtype)
        else:
            rows = jnp.eye(loss.size, dtype=loss.dtype).reshape(-1, *loss.shape)
        gradients, deltas = jax.vmap(pull_back)(rows)
        # A column of ones makes the bias one more row of the kernel.
        inputs = {
            name: jnp.pad(x, ((0, 0), (0, f"{name}/bias" in leaves)), constant_values=1)
            for name, x in inputs.items()
        }
        rest = {n: g for n, g in named_leaves(gradients) if n.rpartition("/")[0] not in taps}
        return _Signals(inputs, deltas, rest)


def _moments(signals: _Signals, weights: jax.Array) -> dict[str, tuple[jax.Array, jax.Array]]:
    """Weighted sums of a a^T and of delta delta^T."""

    def moment(x):
        rows = jax.vmap(jnp.multiply)(jnp.sqrt(weights), x).reshape(-1, x.shape[-1])
        return rows.T @ rows

    def of_layer(inputs, deltas):
        counts = jnp.any(deltas != 0, axis=(1, 3))  # padding has inputs, but no gradient
        return moment(inputs * counts[..., None]), moment(deltas)

    return jax.tree.map(of_layer, signals.inputs, signals.deltas)


def _squares(bases: Bases, signals: _Signals, weights: jax.Array) -> tuple[Taps, Taps]:
    """Weighted sums of (U^T G V)^2, and of the squares of all other gradients."""
    turned = {
        name: jnp.einsum("bti,brto->brio", signals.inputs[name] @ u, signals.deltas[name] @ v)
        for name, (u, v) in bases.items()
    }
    return jax.tree.map(
        lambda x: jnp.tensordot(weights, jnp.sum(jnp.square(x), 1), 1), (turned, signals.rest)
    )


def _solve(bases: Bases, spectrum: Taps, diagonal: Taps, vector: Any) -> Any:
    """Multiplies a tree like the parameters by the inverse of the approximate Fisher matrix.

    For a dense layer with the bases (U, V) that is U ((U^T G V) / spectrum) V^T, with the bias as
    the last row of G. All other parameters are divided by their `diagonal`.
    """
    named = dict(named_leaves(vector))
    for name, (u, v) in bases.items():
        gradient, bias = named[f"{name}/kernel"], f"{name}/bias"
        if bias in named:
            gradient = jnp.concatenate([gradient, named[bias][None]])
        solved = u @ (u.T @ gradient @ v / spectrum[name]) @ v.T
        if bias in named:
            named[bias], solved = solved[-1], solved[:-1]
        named[f"{name}/kernel"] = solved
    named |= {name: named[name] / x for name, x in diagonal.items()}
    return jax.tree.map_with_path(lambda path, _: named[join(path)], vector)


def _check(shapes: dict[str, Any], leaves: dict[str, Any]) -> None:
    """Refuses inputs that do not fit the parameters."""
    for name, shape in shapes.items():
        kernel = leaves.get(f"{name}/kernel")
        if kernel is None or kernel.ndim != 2 or shape.shape[1:] != kernel.shape[:1]:
            raise ValueError(
                f"`tapped_loss` must give the inputs [T, in] of layers by name, got {name!r} with "
                f"{shape.shape}; the kernel is {None if kernel is None else kernel.shape}."
            )
