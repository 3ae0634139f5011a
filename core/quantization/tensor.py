"""Quantized tensors (integer codes and scales), and their exact products.

    x_hat = codes * scale,      x_hat . w_hat = (codes_x . codes_w) * (scale_x scale_w)

`matmul` always computes the right-hand side: sums of integers do not round, so that training,
evaluation and integer deployment agree bit for bit on one back end (with groups, up to the rounding
of the sum over them, which compilers may fuse). If only one operand is quantized, it is dequantized
first. Gradients are those of the float product. Each product carries a named scope with the name of
its weight and the bits of both operands, which `audit` finds in the jaxpr.

A "product" is a matmul, its "rows" are the examples or tokens, and "numbers" are dequantized
floats. `PackedCodes` are codes in the layout of the native (C++) CPU kernel, see
`kernels.matmul.packed`. `lasting_jvp` and `lasting_vjp` are `jax.custom_jvp` and `jax.custom_vjp`
with rules that also hold in second derivatives through a scan.
"""

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, cast

import jax
import jax.numpy as jnp
from jax.tree_util import Partial

from ..jax_tools.lasting_derivatives import lasting_jvp, lasting_vjp
from ..kernels.integers import exact_sums
from ..kernels.matmul import packed
from ..kernels.matmul.layout import PackedCodes
from .precision import in_model_dtype

MARK = "quantized"  # head of the scope names, see `audit`
TAPS = "taps"  # scope of the elementwise products that make up a depthwise convolution
FLOAT = 32  # bits of a tensor that is not quantized
FEW = 8  # most groups whose loop is unrolled


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Quantized:
    """A tensor as codes and scales, x_hat = codes * scale.

    The scale has one of these shapes: [] for one scale; [..., 1, n] for a weight [..., in, out]
    whose scale is constant along `in` (n is 1 or `out`), or an activation [..., rows, in] (n is
    1); [..., groups, n] for one scale for each of equal groups along `in`; [groups] for an
    activation [..., in] with equal groups.
    """

    codes: jax.Array
    """Integers: floating-point in training, int8 when deployed; or `PackedCodes` from `pack`."""
    scale: jax.Array
    """float32"""
    bits: int = field(default=8, metadata={"static": True})
    """Width of a code in memory."""
    max_abs_code: int = field(default=128, metadata={"static": True})
    """Bound of the magnitudes of the codes."""

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the tensor."""
        return self.codes.shape

    @property
    def ndim(self) -> int:
        """Number of axes of the tensor."""
        return self.codes.ndim

    def masked(self, keep: jax.Array, probability: float) -> "Quantized":
        """Dropout on codes: zeroes those outside `keep`, and divides the scale by `probability`.

        `keep` is a boolean mask, broadcastable to the codes; `probability` is the share kept.
        """
        codes = jnp.where(keep, self.codes, jnp.zeros([], self.codes.dtype))
        return self.replace(codes, self.scale / probability)

    def replace(self, codes: jax.Array, scale: jax.Array | None = None) -> "Quantized":
        """A copy of this tensor with other codes and, where given, another scale."""
        return Quantized(
            codes, self.scale if scale is None else scale, self.bits, self.max_abs_code
        )


Tensor = jax.Array | Quantized


def dequantize(tensor: Tensor) -> jax.Array:
    """Returns the floats codes * scale, in the dtype of the scale; an array is returned unchanged.

    A group-wise scale is repeated for each input of its group: for four inputs, the scales (a, b)
    become (a, a, b, b).
    """
    if not isinstance(tensor, Quantized):
        return tensor
    codes, scale = tensor.codes.astype(tensor.scale.dtype), tensor.scale
    if scale.ndim == 0:
        return codes * scale
    if scale.ndim == 1:  # an activation [..., in] with scales [groups]
        group_size = codes.shape[-1] // len(scale)
        per_input = jnp.repeat(scale, group_size)
        return codes * per_input.reshape((1,) * (codes.ndim - 1) + (-1,))
    # A weight [..., in, out] with scales [..., groups, 1 or out], or another that broadcasts.
    groups = scale.shape[-2]
    if groups not in (1, codes.shape[-2]):
        group_size = codes.shape[-2] // groups
        scale = jnp.repeat(scale, group_size, axis=-2)
    return codes * _expand_to_rank(scale, codes.ndim)


def map_codes(function: Callable[[jax.Array], jax.Array], tensor: Tensor) -> Tensor:
    """Applies a rearrangement, such as a transposition, to the codes or to a plain array."""
    if not isinstance(tensor, Quantized):
        return function(tensor)
    return tensor.replace(function(tensor.codes))


def select(tensor: Tensor, index: int) -> Tensor:
    """One matrix of a stack ``[number, ...]``."""
    if not isinstance(tensor, Quantized):
        return tensor[index]
    # A scale without the stack's axis is shared by all matrices.
    scale = tensor.scale if tensor.scale.ndim < tensor.ndim else tensor.scale[index]
    return tensor.replace(tensor.codes[index], scale)


def take(weight: Tensor, indices: jax.Array, *, name: str = "") -> Tensor:
    """Rows [..., size] of an embedding [number, size]; if quantized, it has one scale for all."""
    if not isinstance(weight, Quantized):
        return jnp.asarray(weight)[indices]  # a NumPy array cannot take traced indices
    if weight.scale.size != 1:
        raise ValueError(
            "`weight` must have one scale for the entire embedding table, got scales of shape "
            f"{weight.scale.shape}. Quantize embeddings with `blocks` of kind tensor or matrix."
        )
    with mark(name, weight, None):  # labels the lookup for `audit`
        return weight.replace(weight.codes[indices], weight.scale.reshape(()))


def matmul(x: Tensor, weight: Tensor, *, name: str = "") -> jax.Array:
    """Computes ``x @ weight``, in integers if both operands are quantized.

    Args:
        x: [..., in]; leading axes as for ``jnp.matmul``.
        weight: [..., in, out].
        name: of the weight, for the audit.

    Returns:
        [..., out] in float32 (or the dtype of two plain arrays). Float32 inputs of a bfloat16
        weight are cast to bfloat16, and accumulated in float32.

    Example:
        >>> from gossamer.core.quantization import fixed, matmul
        >>> quantizer = fixed(4, clip=7.0)  # whose levels are the integers from -7 to 7
        >>> x, weight = jnp.array([[1.2, 1.9]]), jnp.array([[3.0], [-1.0]])
        >>> matmul(quantizer.codes({}, x), quantizer.codes({}, weight)).round(3).tolist()
        [[1.0]]
    """
    with mark(name, weight, x):
        return unmarked_matmul(x, weight)


def unmarked_matmul(x: Tensor, weight: Tensor, dtype: Any = None) -> jax.Array:
    """Computes ``x @ weight`` like `matmul`, without the named scope that `audit` reads.

    `dtype` is that of the unquantized model. If it is bfloat16, accelerators compute float matmuls
    in it, for speed.
    """
    if isinstance(x, Quantized) and isinstance(weight, Quantized):
        return _exact_matmul(x, weight, dtype)
    if isinstance(weight, Quantized) and _is_packed_matrix(weight):
        return _packed_matmul(x, weight, dtype)
    return dequantized_matmul(x, weight, dtype)


def dequantized_matmul(x: Tensor, weight: Tensor, dtype: Any = None) -> jax.Array:
    """Dequantizes both operands, and computes ``x @ weight`` in floating point.

    `dtype` is that of the unquantized model. If it is bfloat16, accelerators multiply in it.
    """
    x, weight = dequantize(x), dequantize(weight)
    float_matmul = in_model_dtype(_product, dtype)
    if weight.ndim == 2 and x.ndim > 2:
        # Merge the batch axes: XLA takes twice as long to sum a gradient over several axes.
        flat_x = x.reshape(-1, x.shape[-1])
        return float_matmul(flat_x, weight).reshape(*x.shape[:-1], weight.shape[-1])
    return float_matmul(x, weight)


def _product(x: jax.Array, weight: jax.Array) -> jax.Array:
    """Multiplies float arrays, choosing the variant with the fastest gradient."""
    if weight.dtype == jnp.bfloat16 and x.dtype == jnp.float32:
        return _bfloat16_matmul(x, weight)
    if x.ndim == weight.ndim == 2:
        return _float_matmul(x, weight)
    return jnp.matmul(x, weight)


@jax.custom_jvp
def _float_matmul(x: jax.Array, weight: jax.Array) -> jax.Array:
    """``x @ weight``, with a derivative that is laid out for speed on CPUs."""
    return x @ weight


@_float_matmul.defjvp
def _float_matmul_jvp(primals, tangents):
    """Returns x W and its tangent dx W + x dW, written so that the backward pass is fast on a CPU.

    JAX derives the weight's gradient, x^T dy, from the term x dW. That gradient sums over the batch
    axis, which a CPU does twice as fast if the axis is contiguous in an operand. So the smaller of
    x [batch, in] and dy [batch, out] is transposed in memory; `_cpu_barrier` forces that copy.
    """
    (x, weight), (dx, dweight) = primals, tangents
    num_inputs, num_outputs = weight.shape
    # Both branches compute x @ dweight.
    if num_inputs <= num_outputs:
        x_transposed = _cpu_barrier(x.T)
        x_dweight = jnp.tensordot(x_transposed, dweight, (0, 0))
    else:
        # In the backward pass, the barrier on this [out, batch] product applies to dy^T.
        product_transposed = _cpu_barrier(dweight.T) @ x.T
        x_dweight = _cpu_barrier(product_transposed).T
    return x @ weight, dx @ weight + x_dweight


def _cpu_barrier(x: jax.Array) -> jax.Array:
    """Keeps XLA for CPUs from fusing a transpose away; the identity on other platforms."""
    return jax.lax.platform_dependent(x, cpu=jax.lax.optimization_barrier, default=jnp.asarray)


def _is_packed_matrix(weight: Quantized) -> bool:
    return isinstance(weight.codes, PackedCodes) and weight.ndim == 2


@functools.partial(lasting_jvp, nondiff_argnums=(2,))
def _packed_matmul(x: jax.Array, weight: Quantized, dtype: Any) -> jax.Array:
    """Computes ``x @ weight`` for float `x` and a packed weight, by the native kernel if possible.

    `dtype` is that of the unquantized model, and matters only to the fallback and the gradient.
    """

    def fallback(weight: Quantized, x: jax.Array) -> jax.Array:
        """Computes the same matmul in JAX, wherever the native kernel cannot run."""
        if x.dtype != jnp.bfloat16 or _groups(weight) > 1:
            return dequantized_matmul(x, weight, dtype)
        # 8-bit integers are exact in bfloat16, but dequantized weights are not. So multiply by the
        # integers and scale afterward, which is possible with a single group.
        sums = jnp.matmul(x, weight.codes.astype(x.dtype), preferred_element_type=jnp.float32)
        return sums * _expand_to_rank(weight.scale.reshape(-1), sums.ndim)

    codes = cast(PackedCodes, weight.codes)
    return packed.multiply_floats(x, codes, weight.scale, Partial(fallback, weight))


@_packed_matmul.defjvp
def _packed_matmul_jvp(dtype, primals, tangents):
    """Differentiates `_packed_matmul` as the matmul with the dequantized weight."""
    float_matmul = functools.partial(dequantized_matmul, dtype=dtype)
    output = _packed_matmul(*primals, dtype)
    _, output_tangent = jax.jvp(float_matmul, primals, tangents)
    return output, output_tangent


@jax.custom_vjp
def _bfloat16_matmul(x: jax.Array, weight: jax.Array) -> jax.Array:
    """Multiplies in bfloat16 with float32 accumulation; the backward pass also uses bfloat16."""
    return jnp.matmul(x.astype(weight.dtype), weight, preferred_element_type=jnp.float32)


def _bfloat16_matmul_backward(operands, gradient: jax.Array):
    """Returns the gradients of x and the weight, given both in bfloat16 and the output's gradient.

    Plain autodiff would compute these two matmuls in float32, which is slower.
    """
    _, pullback = jax.vjp(jnp.matmul, *operands)
    dx, dweight = pullback(gradient.astype(jnp.bfloat16))
    return dx.astype(jnp.float32), dweight


_bfloat16_matmul.defvjp(
    lambda x, weight: (_bfloat16_matmul(x, weight), (x.astype(weight.dtype), weight)),
    _bfloat16_matmul_backward,
)


# Plain autodiff would keep the sums, as large as the result, for the gradients of the scales, and
# multiply group by group once more.
@functools.partial(lasting_vjp, nondiff_argnums=(2,))
def _exact_matmul(x: Quantized, weight: Quantized, dtype: Any) -> jax.Array:
    """Computes ``x @ weight`` on the integer codes, and applies both scales to the sums.

    A group is a range of the contracted axis that has one scale. With a single group, the scales
    factor out of the whole sum. With several, each group needs an integer matmul of its own.
    """
    del dtype  # Only the backward pass uses it.
    groups_x = len(x.scale) if x.scale.ndim == 1 else 1
    groups = max(groups_x, _groups(weight))
    if x.scale.ndim > 1 and x.scale.shape[-1] not in (1, groups):
        raise ValueError(
            "`x` must have one scale for all inputs along the matmul's contracted (last) axis, got "
            f"scales of shape {x.scale.shape} for values of shape {x.shape}. Quantize `x` per "
            "tensor, or quantize its transpose per channel."
        )
    integer_matmul = functools.partial(
        _sums, max_abs_x=x.max_abs_code, max_abs_w=weight.max_abs_code
    )
    if groups == 1:
        sums = integer_matmul(x.codes, weight.codes)
        scale_w = weight.scale
        if x.ndim == 1 and scale_w.ndim > 1:
            scale_w = scale_w[..., 0, :]  # The sums of a vector are [..., out], not [..., 1, out].
        return sums * (_expand_to_rank(x.scale, sums.ndim) * _expand_to_rank(scale_w, sums.ndim))
    is_x_ungrouped = x.scale.ndim == 0 or x.scale.shape[-1] == 1
    if _is_packed_matrix(weight) and is_x_ungrouped:
        return _native_groupwise_matmul(x, weight, groups, integer_matmul)
    return _groupwise_matmul(x, weight, groups, integer_matmul)


def _native_groupwise_matmul(
    x: Quantized, weight: Quantized, groups: int, integer_matmul: Callable[..., jax.Array]
) -> jax.Array:
    """Computes ``x @ weight`` in the native kernel, for a packed weight with group-wise scales.

    The kernel applies only the weight's scales. That of `x` is applied to the result, so it must be
    the same in all groups.
    """

    def fallback(weight: Quantized, codes_x: jax.Array) -> jax.Array:
        """Computes the kernel's result in JAX, wherever the kernel cannot run."""
        unscaled_x = Quantized(codes_x, jnp.ones(()))
        return _groupwise_matmul(unscaled_x, weight, groups, integer_matmul)

    codes = cast(PackedCodes, weight.codes)
    sums = packed.multiply_codes(x.codes, codes, weight.scale, Partial(fallback, weight))
    return sums * _expand_to_rank(x.scale, sums.ndim)


def _exact_matmul_backward(dtype: Any, operands: Any, gradient: jax.Array):
    """Returns the gradients of both operands, as if they were dequantized and then multiplied."""
    float_matmul = functools.partial(dequantized_matmul, dtype=dtype)
    _, pullback = jax.vjp(float_matmul, *operands)
    return pullback(gradient)


_exact_matmul.defvjp(
    lambda x, weight, dtype: (_exact_matmul(x, weight, dtype), (x, weight)),
    _exact_matmul_backward,
)


def _sums(x: jax.Array, w: jax.Array | PackedCodes, *, max_abs_x: int, max_abs_w: int) -> jax.Array:
    """Computes the integer matmul ``x @ w``, given bounds on the magnitudes of both operands.

    The result is exact, except that float32 rounds sums beyond 2^24 once, as can occur at 8 bits.
    """
    if isinstance(w, PackedCodes):
        return packed.exact_sums(x, w, max_abs_x=max_abs_x, max_abs_w=max_abs_w)
    return exact_sums(x, w, max_abs_x=max_abs_x, max_abs_w=max_abs_w)


def _groups(weight: Quantized) -> int:
    """Returns how many groups of inputs have scales of their own in a weight [..., in, out]."""
    return weight.scale.shape[-2] if weight.scale.ndim >= 2 else 1


def _groupwise_matmul(
    x: Quantized, weight: Quantized, groups: int, integer_matmul: Callable[..., jax.Array]
) -> jax.Array:
    """Computes ``x @ weight`` where the scales change along the contracted axis.

    The result is the sum over groups g of (codes_x[g] @ codes_w[g]) * scale_x[g] * scale_w[g]. For
    x [5, 64], a weight [64, 10] and 2 groups, it adds two scaled matmuls of [5, 32] by [32, 10].
    """
    if weight.ndim != 2:
        raise ValueError(
            "`weight` must be one matrix (2-D) in a matmul with group-wise scales, got shape "
            f"{weight.shape}. Map over the leading axes with `jax.vmap`."
        )
    *batch_shape, inputs = x.shape
    outputs = weight.shape[-1]
    group_size = inputs // groups

    # All four operands get a leading axis of groups, over which the scan runs.
    # Two reshapes, since under explicit sharding one cannot both merge and split axes.
    codes_x = x.codes.reshape(-1, inputs).reshape(-1, groups, group_size)
    codes_x = jnp.moveaxis(codes_x, 1, 0)  # [groups, batch, group_size]
    unpacked = weight.codes.astype(jnp.int8) if _is_packed_matrix(weight) else weight.codes
    codes_w = unpacked.reshape(groups, group_size, outputs)
    scale_x = jnp.broadcast_to(x.scale, (*batch_shape, groups)).reshape(-1, groups)
    scale_x = scale_x.T[..., None]  # [groups, batch, 1]
    scales_per_group = weight.scale.shape[-1] if weight.scale.ndim else 1  # 1 or `outputs`
    scale_w = weight.scale.reshape((-1, 1, scales_per_group))
    scale_w = jnp.broadcast_to(scale_w, (groups, 1, scales_per_group))

    def add_group(total, group):
        codes_x, codes_w, scale_x, scale_w = group
        return total + integer_matmul(codes_x, codes_w) * (scale_x * scale_w), None

    # A scan's carry must keep its type, which includes the sharding. Zeros like this outer product
    # [batch, outputs] are sharded as the matmuls are, whereas `jnp.zeros` would not be.
    outer_product = codes_x[0, :, :1] * codes_w[0, :1]
    zeros = jnp.zeros_like(outer_product, float)
    unroll = groups if groups <= FEW else 1
    total, _ = jax.lax.scan(add_group, zeros, (codes_x, codes_w, scale_x, scale_w), unroll=unroll)
    return total.reshape(*batch_shape, outputs)


def _expand_to_rank(scale: jax.Array, ndim: int) -> jax.Array:
    """Prepends axes of size 1 until a scale has `ndim` axes, for explicit broadcasting."""
    return scale.reshape((1,) * (ndim - scale.ndim) + scale.shape)


def pack(tree: Any) -> Any:
    """Packs the deployed weights ``[..., in, out]`` of a tree, which `matmul` multiplies packed.

    On a CPU that is several times as fast (docs/quantized_layers.md), with the same sums of codes.
    Tensors of one axis stay as they are.

    Example:
        >>> from gossamer.core.quantization import deploy, fake_quantize, max_abs, pack
        >>> policy = gossamer.Policy(weights=(("kernel", max_abs(4)),))
        >>> params = {"kernel": jnp.ones((16, 4))}
        >>> weights = pack(deploy(fake_quantize(policy).codes(params, {})))
    """
    return jax.tree.map(pack_leaf, tree, is_leaf=lambda leaf: isinstance(leaf, Quantized))


def pack_leaf(leaf: Any) -> Any:
    """A quantized matrix with its codes in the kernels' layout; any other leaf as it is."""
    if not isinstance(leaf, Quantized) or leaf.ndim < 2 or isinstance(leaf.codes, PackedCodes):
        return leaf
    if leaf.max_abs_code > 128:  # 8 bits with a zero point do not fit int8
        return leaf
    # The kernels store 4 or 8 bits per value; a zero point can push 4-bit values beyond the former.
    bits = 4 if leaf.bits <= 4 and leaf.max_abs_code <= 8 else 8
    return leaf.replace(cast(jax.Array, PackedCodes.of(leaf.codes, bits)))


def mark(name: str, weight: Tensor, x: Tensor | None) -> AbstractContextManager[Any]:
    """Returns the named scope that labels a matmul for `audit`; `x` is None for a lookup.

    A 4-bit weight "dense/kernel" with float inputs gets the scope "quantized[dense.kernel|w4|x32]".
    """

    def bits_of(tensor: Tensor | None) -> int:
        if tensor is None:
            return 0
        return tensor.bits if isinstance(tensor, Quantized) else FLOAT

    bits_w, bits_x = bits_of(weight), bits_of(x)
    # Slashes separate scopes in the name stack.
    return jax.named_scope(f"{MARK}[{name.replace('/', '.')}|w{bits_w}|x{bits_x}]")
