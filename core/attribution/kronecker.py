"""EK-FAC: an approximate inverse Fisher matrix, diagonal in a Kronecker-factored eigenbasis.

A linear layer y_t = W^T a_t + b has the gradient G_n = sum_t [a_t; 1] delta_t^T of example n, delta
being the loss's gradient with respect to y.  With the eigenvectors U of E[a a^T] and V of
E[delta delta^T], the second moment of vec(G) is taken for diagonal:

    (F + damping)^-1 G = U ( (U^T G V) / (Lambda + damping) ) V^T,   Lambda = E[(U^T G_n V)^2].

Both a and delta come out of one forward and backward pass, see `tapping`.  All other parameters,
such as embeddings and normalization, are inverted by the diagonal E[g^2]: none is left out.

With the loss of the data's labels this is the empirical Fisher matrix, which vanishes with the loss
of examples that are known by heart: the damping is then all there is.  A loss of several rows gives
the sum of theirs; with a row -sqrt(p_c) log p_c for every class c, where the root has no gradient,
that is the Fisher matrix of the model's own predictions, which is the Gauss-Newton matrix.

References:
    T. George et al., "Fast Approximate Natural Gradient Descent in a Kronecker-factored
        Eigenbasis", 2018, arXiv:1806.03884.
    R. Grosse et al., "Studying Large Language Model Generalization with Influence Functions",
        2023, arXiv:2308.03296.
"""

import functools
import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.flatten_util import ravel_pytree

from ..jax_tools import varying
from ..jax_tools.accelerators import precise
from ..jax_tools.trees import join, named_leaves, widen
from . import tapping
from .blocks import Blocks
from .curvature import Curvature, Fisher, GaussNewton, Hessian, System
from .directional import Loss, fit_blocks
from .linear_layers import Layer
from .precision import in_float32
from .tapping import Tapped, Taps

Bases = dict[str, tuple[jax.Array, jax.Array]]  # U and V of each layer
TOGETHER = 8  # examples whose gradients may exist at once, however large
# Each example needs an eigendecomposition of this size, which admits ImageNet's 1,000 classes.
_MAX_OUTPUTS = 1024


class _Signals(NamedTuple):
    """The results of a forward and a backward pass over B examples with R rows of the loss."""

    inputs: Taps  # [B, T, in], with a column of ones for a bias
    deltas: Taps  # [B, R, T, out]
    matrices: Taps  # [B, R, in, out], the gradients G that inputs and deltas do not determine
    rest: dict[str, jax.Array]  # [B, R, ...], gradients of all other parameters


@dataclass(frozen=True)
class EKFAC:
    """Eigenvalue-corrected K-FAC, the `method` of `influence_function` for large networks.

    It finds the dense layers, attention projections and convolutions in the loss, and approximates
    the curvature of each in a Kronecker-factored eigenbasis.  All other parameters use the
    diagonal.  Fitting takes two passes over the training set, which all queries share.

    The curvature is the empirical Fisher matrix of the loss.  For a model that has memorized its
    training set, pass ``curvature=GaussNewton(...)`` to `influence_function`.  ``method="ekfac"``
    is short for ``EKFAC(sampled=True, relative_damping=0.1)``.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: jnp.sum((example["x"] @ w - example["y"]) ** 2) / 2
        >>> params = jnp.zeros((2, 1))
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> method = attribution.EKFAC(relative_damping=0.1)
        >>> attribution.influence_function(loss, params, train, train, method=method).shape
        (2, 2)
    """

    tapped_loss: Callable[[Any, Taps, Any], tuple[jax.Array, Taps]] | None = None
    """Optional function that selects dense layers by hand, and whose Fisher matrix replaces the
    `curvature`: ``(params, taps, example) -> (loss, inputs)``.  It adds ``taps[name]`` [T, out], if
    present, to each layer's output, and returns the layers' inputs [T, in] by name.  The layer
    "a/b" has the parameters "a/b/kernel" [in, out] and, if any, "a/b/bias" [out]; if a kernel has
    more axes, all layers are found automatically instead.  The loss is a scalar, or a vector whose
    entries' Fisher matrices are summed.  Pass ``damping=0`` to use only `relative_damping`."""
    sampled: bool = False
    """Whether to run one backward pass per example, for a sum of the model's outputs with random
    signs, instead of one per output.  The expected curvature is the same."""
    relative_damping: float = 0.0
    """Damping as a fraction of the mean eigenvalue of all linear layers, added to the call's
    `damping`.  If it is positive and there is no `tapped_loss`, `damping` defaults to 0."""

    def __post_init__(self) -> None:
        if not self.relative_damping >= 0:
            raise ValueError(f"`relative_damping` must be at least 0, got {self.relative_damping}.")
        if self.tapped_loss is not None:
            try:
                inspect.signature(self.tapped_loss, follow_wrapped=False).bind(
                    "params", "taps", "example"
                )
            except TypeError:
                raise TypeError(
                    "`tapped_loss` must accept (params, taps, example). For a plain loss, omit it: "
                    '`influence_function(loss, ..., method="ekfac")`.'
                ) from None
            except ValueError:  # a compiled callable, which has no signature
                pass

    @property
    def has_own_damping(self) -> bool:
        """Whether `relative_damping` replaces the default damping, which would swamp it."""
        return self.tapped_loss is None and self.relative_damping > 0

    @precise
    def __call__(self, system: System, vectors: Any, key: jax.Array) -> tuple[Any, jax.Array]:
        """Fits the approximation and inverts it for Q `vectors`; the residuals [Q] are NaN."""
        example = jax.tree.map(lambda leaf: leaf[0, 0], system.blocks)
        if self.tapped_loss is None:
            loss = _fisher_loss(system.curvature)
            params, key = varying.alike(varying.like_result(loss, system.params, example), key)
            tapped = tapping.insert_taps(loss, params, example)
        else:
            params = varying.like_result(self.tapped_loss, system.params, {}, example)
            params, key = varying.alike(params, key)
            tapped = tapping.read_taps(self.tapped_loss, params, example)
        system = system._replace(params=params)

        first, second = jax.random.split(key)
        moments = self._mean(_moments, tapped, system, first)
        bases = jax.tree.map(lambda moment: jnp.linalg.eigh(moment)[1], moments)
        spectrum, diagonal = self._mean(functools.partial(_squares, bases), tapped, system, second)
        typical = optax.tree.sum(spectrum) / max(1, optax.tree.size(spectrum))
        damping = system.damping + self.relative_damping * typical
        damped = jax.tree.map(lambda x: x + damping, (spectrum, diagonal))
        solutions = jax.lax.map(functools.partial(_solve, tapped.layers, bases, *damped), vectors)
        return solutions, jnp.full(len(jax.tree.leaves(vectors)[0]), jnp.nan)

    def _mean(
        self,
        statistic: Callable[[_Signals, jax.Array], Any],
        tapped: Tapped,
        system: System,
        key: jax.Array,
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
            of_example = in_float32(functools.partial(self._signals, tapped, system.params))
            signals = jax.vmap(of_example)(examples, keys)
            return statistic(signals, weights)

        def add(total, part):
            return optax.tree.add(total, measure(*part)), None

        shapes = jax.eval_shape(measure, *jax.tree.map(lambda leaf: leaf[0], parts))
        return varying.scan(add, optax.tree.zeros_like(shapes), parts)[0]

    def _signals(self, tapped: Tapped, params: Any, example: Any, key: jax.Array) -> _Signals:
        """The layers' inputs and deltas, and all other gradients, for one example."""
        taps = jax.tree.map(lambda tap: jnp.zeros(tap.shape, tap.dtype), tapped.taps)
        taps = varying.over(taps, varying.axes_of(params))
        loss, pull_back, inputs = jax.vjp(
            lambda params, taps: tapped.loss(params, taps, example), params, taps, has_aux=True
        )
        # A loss may be a vector. Pull back each entry, or one sum of them with random signs, whose
        # gradient has the same second moment in expectation.
        if self.sampled:
            rows = jax.random.rademacher(key, (1, *loss.shape), loss.dtype)
        else:
            rows = jnp.eye(loss.size, dtype=loss.dtype).reshape(-1, *loss.shape)
        gradients, tap_gradients = jax.vmap(pull_back)(varying.over(rows, varying.axes_of(loss)))
        deltas = jax.vmap(tapped.flatten)(tap_gradients)

        rest, matrices = dict(named_leaves(gradients)), {}
        for name, layer in tapped.layers.items():
            of_layer = {parameter: rest.pop(parameter) for parameter in layer.names}
            if not layer.is_outer_product:
                matrices[name] = jax.vmap(layer.to_matrix)(of_layer)
        # A column of ones makes the bias one more row of the kernel.
        inputs = {
            name: jnp.pad(inputs[name], ((0, 0), (0, layer.bias is not None)), constant_values=1)
            for name, layer in tapped.layers.items()
        }
        return _Signals(inputs, deltas, matrices, rest)


def _fisher_loss(curvature: Curvature) -> Loss:
    """Returns the scalar or vector loss whose Fisher matrix stands for a curvature."""
    if isinstance(curvature, Hessian | Fisher):
        return curvature.loss
    if isinstance(curvature, GaussNewton):
        return functools.partial(_scale_outputs, curvature)
    raise TypeError(
        f"`curvature` must be `Hessian`, `Fisher` or `GaussNewton` for EK-FAC, got {curvature!r}; "
        'use `method="cg"` with a custom curvature.'
    )


def _scale_outputs(curvature: GaussNewton, params: Any, example: Any) -> jax.Array:
    """Returns S^T z for the outputs z, where the constant S S^T is the divergence's Hessian.

    The Fisher matrices of its entries add up to J^T S S^T J, the Gauss-Newton matrix.
    """
    outputs, unravel = ravel_pytree(widen(curvature.predict(params, example)))
    if outputs.size > _MAX_OUTPUTS:
        raise ValueError(
            f"`curvature` must predict at most {_MAX_OUTPUTS:,} outputs per example for EK-FAC, "
            f"got {outputs.size:,}; use `Fisher`, ideally with labels sampled from the model."
        )
    gradient = jax.grad(lambda outputs: curvature.divergence(unravel(outputs), example))
    hessian = jax.jacrev(gradient)(jax.lax.stop_gradient(outputs))
    eigenvalues, eigenvectors = jnp.linalg.eigh(hessian)
    return jnp.sqrt(jnp.maximum(eigenvalues, 0)) * (outputs @ eigenvectors)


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
    turned = {}
    for name, (u, v) in bases.items():
        if name in signals.matrices:
            turned[name] = jnp.einsum("ij,brio,op->brjp", u, signals.matrices[name], v)
        else:  # Rotating T inputs and deltas is far cheaper than rotating G.
            inputs, deltas = signals.inputs[name] @ u, signals.deltas[name] @ v
            turned[name] = jnp.einsum("bti,brto->brio", inputs, deltas)
    return jax.tree.map(
        lambda x: jnp.tensordot(weights, jnp.sum(jnp.square(x), 1), 1), (turned, signals.rest)
    )


def _solve(
    layers: dict[str, Layer], bases: Bases, spectrum: Taps, diagonal: Taps, vector: Any
) -> Any:
    """Multiplies a tree like the parameters by the inverse of the approximate Fisher matrix.

    For a linear layer with the bases (U, V) that is U ((U^T G V) / spectrum) V^T, with the bias as
    the last row of G. All other parameters are divided by their `diagonal`.
    """
    named = dict(named_leaves(vector))
    for name, (u, v) in bases.items():
        gradient = layers[name].to_matrix(named)
        solved = u @ (u.T @ gradient @ v / spectrum[name]) @ v.T
        named |= layers[name].from_matrix(solved, like=named)
    named |= {name: named[name] / x for name, x in diagonal.items()}
    return jax.tree.map_with_path(lambda path, _: named[join(path)], vector)
