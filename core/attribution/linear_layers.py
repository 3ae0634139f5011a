"""Matmuls and convolutions in the form that EK-FAC needs: outputs [T, out] = inputs [T, in] @ W.

T counts the tokens or pixels of one example. The input of a convolution at a pixel is the patch
under its kernel.

References:
    R. Grosse, J. Martens, "A Kronecker-factored approximate Fisher matrix for convolution layers",
        2016, arXiv:1602.01407.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ..jax_tools import varying

Axes = tuple[int, ...]
Layout = tuple[tuple[Axes, tuple[int, ...]], ...]  # steps, each a transpose and then a reshape


def rearrange(array: Any, layout: Layout) -> Any:
    """Applies the steps of a layout to a JAX or NumPy array."""
    for axes, shape in layout:
        array = array.transpose(axes).reshape(shape)
    return array


class Layer(NamedTuple):
    """The parameters of a linear layer, by name."""

    kernel: str
    bias: str | None
    layout: Layout = ()  # turns the kernel into W [in, out]
    is_outer_product: bool = True
    """Whether the gradient of W is inputs^T @ output gradients. It is not if the loss uses the
    parameters elsewhere too (tied embeddings, weight decay), nor for grouped convolutions."""

    @property
    def names(self) -> list[str]:
        """The names of the kernel and, if there is one, the bias."""
        return [self.kernel] if self.bias is None else [self.kernel, self.bias]

    def to_matrix(self, leaves: Mapping[str, jax.Array]) -> jax.Array:
        """Forms W [in, out] from named arrays, with a bias as one more row."""
        matrix = rearrange(leaves[self.kernel], self.layout)
        if self.bias is None:
            return matrix
        return jnp.concatenate([matrix, leaves[self.bias].reshape(1, -1)])

    def from_matrix(self, matrix: jax.Array, like: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
        """Undoes `to_matrix`; the results have the shapes of the arrays in `like`."""
        axes = varying.axes_of(matrix)
        shapes = {x: varying.make_type(like[x].shape, matrix.dtype, axes) for x in self.names}
        # `to_matrix` permutes elements, so its transpose is its inverse.
        return jax.linear_transpose(self.to_matrix, shapes)(matrix)[0]


class Product(NamedTuple):
    """One call of a layer: a `dot_general` or a convolution in a jaxpr."""

    equation: Any
    kernel_position: int  # among the two operands
    kernel_in: Axes  # the kernel's axes that form the rows of W
    kernel_out: Axes  # and its columns
    input_axes: Axes  # the feature axes of the other operand, or of its patches
    output_axes: Axes  # the feature axes of the result

    @classmethod
    def of(cls, equation: Any, kernel_position: int) -> "Product | None":
        """Reads the axes of an equation; None if it does not apply a single matrix."""
        dimensions = equation.params["dimension_numbers"]
        if equation.primitive.name == "conv_general_dilated":
            if kernel_position != 1 or equation.params["batch_group_count"] != 1:
                return None
            kernel_axes = dimensions.rhs_spec  # output channels, input channels, then space
            channels = dimensions.out_spec[1:2]
            return cls(equation, 1, kernel_axes[1:], kernel_axes[:1], channels, channels)

        contracted, batch = dimensions
        if batch[kernel_position]:  # a stack of matrices, such as experts
            return None
        kernel_in, input_axes = contracted[kernel_position], contracted[1 - kernel_position]
        kernel_rank = equation.invars[kernel_position].aval.ndim
        kernel_out = tuple(axis for axis in range(kernel_rank) if axis not in kernel_in)
        # The result has the free axes of the left operand, and then those of the right.
        first = 0 if kernel_position == 0 else equation.outvars[0].aval.ndim - len(kernel_out)
        output_axes = tuple(range(first, first + len(kernel_out)))
        return cls(equation, kernel_position, kernel_in, kernel_out, input_axes, output_axes)

    @property
    def groups(self) -> int:
        """The number of channel groups of a convolution; 1 for a matmul."""
        return self.equation.params.get("feature_group_count", 1)

    @property
    def matrix_shape(self) -> tuple[int, ...]:
        """The shape of W: input and output features."""
        shape = self.equation.invars[self.kernel_position].aval.shape
        sides = self.kernel_in, self.kernel_out
        return tuple(math.prod(shape[axis] for axis in side) for side in sides)

    @property
    def kernel_layout(self) -> Layout:
        """The step from the kernel operand to W."""
        return (((*self.kernel_in, *self.kernel_out), self.matrix_shape),)

    def number_features(self) -> np.ndarray:
        """Returns for each element of the result the column of W that it comes from."""
        shape = self.equation.outvars[0].aval.shape
        sizes = [size if axis in self.output_axes else 1 for axis, size in enumerate(shape)]
        return np.broadcast_to(np.arange(math.prod(sizes)).reshape(sizes), shape)

    def flatten_inputs(self, operands: Sequence[jax.Array]) -> jax.Array:
        """Returns the inputs [T, in], given the equation's operands."""
        inputs, kernel = operands[1 - self.kernel_position], operands[self.kernel_position]
        if self.equation.primitive.name == "dot_general":
            return _flatten(inputs, self.input_axes)
        options = "window_strides", "padding", "lhs_dilation", "rhs_dilation", "dimension_numbers"
        patches = jax.lax.conv_general_dilated_patches(
            inputs,
            filter_shape=[kernel.shape[axis] for axis in self.kernel_in[1:]],
            **{option: self.equation.params[option] for option in options},
        )
        patches = _flatten(patches, self.input_axes)
        # Channel groups share one factor, that of their mean patch, as in kronfluence.
        return patches.reshape(len(patches), self.groups, -1).mean(1)

    def flatten_outputs(self, outputs: jax.Array) -> jax.Array:
        """Turns an array of the result's shape into [T, out]."""
        return _flatten(outputs, self.output_axes)


def _flatten(array: jax.Array, feature_axes: Axes) -> jax.Array:
    num_features = math.prod(array.shape[axis] for axis in feature_axes)
    last_axes = range(-len(feature_axes), 0)
    return jnp.moveaxis(array, feature_axes, last_axes).reshape(-1, num_features)
