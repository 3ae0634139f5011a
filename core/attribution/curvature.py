"""Matrix-free curvature of a mean loss: Hessian-vector products and their like.

    Hessian       H v = sum_n w_n grad^2 l_n v              indefinite away from a minimum
    Gauss-Newton  G v = sum_n w_n J_n^T grad_z^2 D_n J_n v  for l_n = D(z_n), z_n = predict(params)
    Fisher        F v = sum_n w_n g_n <g_n, v>              from gradients alone (the empirical one)

The last two are never indefinite.  They are dataclasses, so that equal ones share compiled
programs.  A `System` is one of them over a whole training set, with its damping.

References:
    B. Pearlmutter, "Fast Exact Multiplication by the Hessian", 1994.
    J. Martens, "New Insights and Perspectives on the Natural Gradient Method", 2014,
        arXiv:1412.1193.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ..jax_tools import varying
from .derivatives import jacobian_products
from .directional import Loss
from .precision import in_float32

# (params, block of examples, weights [B], vector) -> vector, both like the parameters
Curvature = Callable[[Any, Any, jax.Array, Any], Any]
Product = Callable[[Any], Any]


@dataclass(frozen=True)
class Hessian:
    """The Hessian of the training loss, the default `curvature` of `influence_function`.

    Away from a minimum it may be indefinite, and then needs more damping.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> curvature = attribution.Hessian(loss)
        >>> weights, vector = jnp.full(2, 0.5), jnp.ones(2)  # the mean over both examples
        >>> curvature(jnp.zeros(2), train, weights, vector).tolist()
        [0.5, 0.5]
    """

    loss: Loss
    """``loss(params, example) -> scalar`` of one example, twice differentiable."""

    def __call__(self, params: Any, block: Any, weights: jax.Array, vector: Any) -> Any:
        """The product with a vector, forward over reverse."""

        def total(params):
            return weights @ jax.vmap(self.loss, (None, 0))(params, block)

        params, vector = varying.alike(varying.like_result(total, params), vector)
        multiply_hessian, _ = jacobian_products(jax.grad(total), params)
        return multiply_hessian(vector)


@dataclass(frozen=True)
class GaussNewton:
    """The Gauss-Newton matrix, a `curvature` of `influence_function` that is never indefinite.

    It is the Hessian without the second derivatives of the network's outputs, and suits networks
    that are not at a minimum.

    Example:
        >>> from gossamer.core import attribution
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> curvature = attribution.GaussNewton(
        ...     predict=lambda w, example: w @ example["x"],
        ...     divergence=lambda output, example: (output - example["y"]) ** 2 / 2,
        ... )
        >>> weights, vector = jnp.full(2, 0.5), jnp.ones(2)  # the mean over both examples
        >>> curvature(jnp.zeros(2), train, weights, vector).tolist()
        [0.5, 0.5]
    """

    predict: Callable[[Any, Any], jax.Array]
    """(params, example) -> outputs, such as logits."""
    divergence: Callable[[jax.Array, Any], jax.Array]
    """(outputs, example) -> scalar loss, convex in the outputs."""

    def __call__(self, params: Any, block: Any, weights: jax.Array, vector: Any) -> Any:
        """The product with a vector: forward, through the outputs' Hessian, and back."""

        def predict(params):
            return jax.vmap(self.predict, (None, 0))(params, block)

        def total(outputs):
            return weights @ jax.vmap(self.divergence)(outputs, block)

        params = varying.like_result(lambda params: total(predict(params)), params)
        params, vector = varying.alike(params, vector)
        push, pull = jacobian_products(predict, params)
        multiply_hessian, _ = jacobian_products(jax.grad(total), predict(params))
        return pull(multiply_hessian(push(vector)))


@dataclass(frozen=True)
class Fisher:
    """The empirical Fisher matrix, a `curvature` of `influence_function`.

    It is the second moment of the examples' gradients: never indefinite, but vanishing where the
    model fits its examples perfectly.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> curvature = attribution.Fisher(loss)
        >>> weights, vector = jnp.full(2, 0.5), jnp.ones(2)  # the mean over both examples
        >>> curvature(jnp.zeros(2), train, weights, vector).tolist()
        [0.5, 2.0]
    """

    loss: Loss
    """``loss(params, example) -> scalar`` of one example."""

    def __call__(self, params: Any, block: Any, weights: jax.Array, vector: Any) -> Any:
        """The product with a vector: one derivative forward, one back."""

        def losses(params):
            return jax.vmap(self.loss, (None, 0))(params, block)

        params = varying.like_result(losses, params)
        params, weights, vector = varying.alike(params, weights, vector)
        push, pull = jacobian_products(losses, params)
        return pull(weights * push(vector))


class System(NamedTuple):
    """(C + damping) x = v over a training set."""

    curvature: Curvature
    params: Any
    blocks: Any  # examples, leaves [blocks, B, ...], see `blocks.stack`
    weights: jax.Array  # [blocks, B], their sum is 1
    damping: jax.Array  # [] >= 0

    def product(self, vector: Any) -> Any:
        """C v over all training examples, without the damping."""

        def add(total, block):
            examples, weights = block
            part = in_float32(self.curvature)(self.params, examples, weights, vector)
            return jax.tree.map(jnp.add, total, part), None

        zeros = jax.tree.map(jnp.zeros_like, vector)
        return varying.scan(add, zeros, (self.blocks, self.weights))[0]

    def block_product(self, number: jax.Array, vector: Any) -> Any:
        """C v estimated from one block."""
        block, weights = jax.tree.map(lambda leaf: leaf[number], (self.blocks, self.weights))
        return in_float32(self.curvature)(self.params, block, weights / jnp.sum(weights), vector)

    def damped_product(self, vector: Any) -> Any:
        """(C + damping) v over all training examples."""
        return jax.tree.map(lambda x, y: x + self.damping * y, self.product(vector), vector)
