"""Quantized tensors (integer codes and scales), and their exact products.

    x_hat = codes * scale,      x_hat . w_hat = (codes_x . codes_w) * (scale_x scale_w)

`matmul` always computes the right-hand side: sums of integers do not round, so that training,
evaluation and integer deployment agree bit for bit on one back end (with groups, up to the rounding
of the sum over them, which compilers may fuse). If only one operand is quantized, it is dequantized
first. Gradients are those of the float product. Each product carries a named scope with the name of
its weight and the bits of both operands, which `audit` finds in the jaxpr.

"Codes" are quantized integer values. A "product" is a matmul, its "rows" are the examples or
tokens, and "numbers" are dequantized floats. `PackedCodes` are codes in the layout of the native
(C++) CPU kernel, which `PackedCodes.project` calls. `lasting_jvp` and `lasting_vjp` are
`jax.custom_jvp` and `jax.custom_vjp` with rules that also hold in second derivatives through a
scan.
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
from ..kernels import library
from ..kernels.integers import exact_sums
from .native.packed_codes import PackedCodes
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
    """The floats codes * scale, in the dtype of the scale; an array is returned unchanged."""
    if not isinstance(tensor, Quantized):
        return tensor
    codes, scale = tensor.codes.astype(tensor.scale.dtype), tensor.scale
    if scale.ndim == 0:
        return codes * scale
    if scale.ndim == 1:  # groups along the last axis of an activation
        per_input = jnp.repeat(scale, codes.shape[-1] // len(scale))
        return codes * per_input.reshape((1,) * (codes.ndim - 1) + (-1,))
    groups = scale.shape[-2]
    # A weight [..., in, out] with one scale per group of inputs: repeat it for each input.
    if groups not in (1, codes.shape[-2]):
        scale = jnp.repeat(scale, codes.shape[-2] // groups, axis=-2)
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
    """Like `matmul`, without the named scope that `audit` reads.

    `dtype` is the one in which the float model multiplies, see `precision`.
    """
    if isinstance(x, Quantized) and isinstance(weight, Quantized):
        return _exact_product(x, weight, dtype)
    if isinstance(weight, Quantized) and _is_packed_matrix(weight):
        return _packed_product(x, weight, dtype)
    return product_of_numbers(x, weight, dtype)


def product_of_numbers(x: Tensor, weight: Tensor, dtype: Any = None) -> jax.Array:
    """Dequantizes both operands, and multiplies them in float."""
    x, weight = dequantize(x), dequantize(weight)
    product = in_model_dtype(_product, dtype)
    if weight.ndim == 2 < x.ndim:  # XLA takes twice as long to sum a gradient over several axes
        rows = x.reshape(-1, x.shape[-1])
        return product(rows, weight).reshape(*x.shape[:-1], weight.shape[-1])
    return product(x, weight)


def _product(x: jax.Array, weight: jax.Array) -> jax.Array:
    """Multiplies float arrays, choosing the variant with the fastest gradient."""
    if weight.dtype == jnp.bfloat16 and x.dtype == jnp.float32:
        return _bfloat16_matmul(x, weight)
    if x.ndim == weight.ndim == 2:
        return _matrix_product(x, weight)
    return jnp.matmul(x, weight)


@jax.custom_jvp
def _matrix_product(x: jax.Array, weight: jax.Array) -> jax.Array:
    """``x @ weight``, with a derivative that is laid out for speed on CPUs."""
    return x @ weight


@_matrix_product.defjvp
def _matrix_product_jvp(primals, tangents):
    """Returns x W and dx W + x dW, written so that the backward pass is fast on a CPU."""
    # The weight's gradient sums over rows, which a CPU does twice as fast along a contiguous axis.
    # So the narrower of x and the output gradient is transposed.
    (x, weight), (dx, dweight) = primals, tangents
    if weight.shape[0] <= weight.shape[1]:
        x_dweight = jnp.tensordot(_cpu_barrier(x.T), dweight, (0, 0))
    else:
        x_dweight = _cpu_barrier(_cpu_barrier(dweight.T) @ x.T).T
    return x @ weight, dx @ weight + x_dweight


def _cpu_barrier(x: jax.Array) -> jax.Array:
    """Keeps XLA for CPUs from fusing a transpose away; the identity on other platforms."""
    return jax.lax.platform_dependent(x, cpu=jax.lax.optimization_barrier, default=jnp.asarray)


def _is_packed_matrix(weight: Quantized) -> bool:
    return isinstance(weight.codes, PackedCodes) and weight.ndim == 2


@functools.partial(lasting_jvp, nondiff_argnums=(2,))
def _packed_product(x: jax.Array, weight: Quantized, dtype: Any) -> jax.Array:
    """Multiplies float inputs by a packed weight, in the native kernel where it can run."""

    def fallback(weight: Quantized, x: jax.Array) -> jax.Array:
        """Computes the same matmul in JAX, wherever the native kernel cannot run."""
        if x.dtype != jnp.bfloat16 or _groups(weight) > 1:
            return product_of_numbers(x, weight, dtype)
        # Codes of 8 bits are exact in bfloat16, their dequantized values are not.
        sums = jnp.matmul(x, weight.codes.astype(x.dtype), preferred_element_type=jnp.float32)
        return sums * _expand_to_rank(weight.scale.reshape(-1), sums.ndim)

    codes = cast(PackedCodes, weight.codes)
    return codes.project(x, weight.scale, library.FLOAT_INPUTS, Partial(fallback, weight))


@_packed_product.defjvp
def _packed_product_jvp(dtype, primals, tangents):
    """Differentiates `_packed_product` as the matmul with the dequantized weight."""
    in_floats = functools.partial(product_of_numbers, dtype=dtype)
    return _packed_product(*primals, dtype), jax.jvp(in_floats, primals, tangents)[1]


@jax.custom_vjp
def _bfloat16_matmul(x: jax.Array, weight: jax.Array) -> jax.Array:
    """Multiplies in bfloat16 with float32 accumulation; the backward pass also uses bfloat16."""
    return jnp.matmul(x.astype(weight.dtype), weight, preferred_element_type=jnp.float32)


def _bfloat16_matmul_backward(operands, gradient: jax.Array):
    # Plain autodiff would compute these products in float32.
    dx, dweight = jax.vjp(jnp.matmul, *operands)[1](gradient.astype(jnp.bfloat16))
    return dx.astype(jnp.float32), dweight


_bfloat16_matmul.defvjp(
    lambda x, weight: (_bfloat16_matmul(x, weight), (x.astype(weight.dtype), weight)),
    _bfloat16_matmul_backward,
)


# Plain autodiff would keep the sums, as large as the result, for the gradients of the scales, and
# multiply group by group once more.
@functools.partial(lasting_vjp, nondiff_argnums=(2,))
def _exact_product(x: Quantized, weight: Quantized, dtype: Any) -> jax.Array:
    """Multiplies two quantized tensors as integers, and applies their scales to the sums."""
    del dtype  # Only the backward pass uses it.
    # A group is a range of the contracted axis that has one scale; see `Quantized` for the shapes.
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
        # If `x` is a vector, the sums have no axis of rows, so the scale must lose its own.
        scale_w = weight.scale[..., 0, :] if x.ndim == 1 < weight.scale.ndim else weight.scale
        return sums * (_expand_to_rank(x.scale, sums.ndim) * _expand_to_rank(scale_w, sums.ndim))
    # The native kernel needs a packed weight, and applies only the weight's group-wise scales.
    if not _is_packed_matrix(weight) or x.scale.shape[-1:] not in ((), (1,)):
        return _groupwise_matmul(x, weight, groups, integer_matmul)

    def fallback(weight: Quantized, codes_x: jax.Array) -> jax.Array:
        # The fallback where the kernel cannot run. As there, the scale of `x` is applied last.
        return _groupwise_matmul(Quantized(codes_x, jnp.ones(())), weight, groups, integer_matmul)

    codes = cast(PackedCodes, weight.codes)
    sums = codes.project(x.codes, weight.scale, library.CODE_INPUTS, Partial(fallback, weight))
    return sums * _expand_to_rank(x.scale, sums.ndim)


def _exact_product_backward(dtype: Any, operands: Any, gradient: jax.Array):
    return jax.vjp(functools.partial(product_of_numbers, dtype=dtype), *operands)[1](gradient)


_exact_product.defvjp(
    lambda x, weight, dtype: (_exact_product(x, weight, dtype), (x, weight)),
    _exact_product_backward,
)


def _sums(x: jax.Array, w: jax.Array | PackedCodes, *, max_abs_x: int, max_abs_w: int) -> jax.Array:
    """Multiplies quantized values exactly; 8-bit sums beyond 2^24 are rounded once."""
    if isinstance(w, PackedCodes):
        return w.exact_sums(x, max_abs_x, max_abs_w)
    return exact_sums(x, w, max_abs_x=max_abs_x, max_abs_w=max_abs_w)


def _groups(weight: Quantized) -> int:
    return weight.scale.shape[-2] if weight.scale.ndim >= 2 else 1


def _groupwise_matmul(x: Quantized, weight: Quantized, groups: int, product) -> jax.Array:
    """Multiplies with group-wise scales: sums one exact, scaled matmul per group of inputs."""
    if weight.ndim != 2:
        raise ValueError(
            "`weight` must be one matrix (2-D) in a matmul with group-wise scales, got shape "
            f"{weight.shape}. Map over the leading axes with `jax.vmap`."
        )
    *rows, inputs = x.shape
    outputs = weight.shape[-1]
    by_row = x.codes.reshape(-1, inputs)  # on explicit axes, no reshape may both join and split
    # The scan multiplies [groups, rows, in / groups] by [groups, in / groups, out].
    codes_x = jnp.moveaxis(by_row.reshape(-1, groups, inputs // groups), 1, 0)
    unpacked = weight.codes.astype(jnp.int8) if _is_packed_matrix(weight) else weight.codes
    codes_w = unpacked.reshape(groups, inputs // groups, outputs)
    scale_x = jnp.broadcast_to(x.scale, (*rows, groups)).reshape(-1, groups)
    scale_x = scale_x.T[..., None]  # [groups, rows, 1]
    scale_w = weight.scale.reshape((-1, 1, weight.scale.shape[-1] if weight.scale.ndim else 1))
    scale_w = jnp.broadcast_to(scale_w, (groups, *scale_w.shape[1:]))  # [groups, 1, 1 or out]

    def add(total, group):
        codes_x, codes_w, scale_x, scale_w = group
        return total + product(codes_x, codes_w) * (scale_x * scale_w), None

    # [rows, out], with the sharding and the varying axes of a product, as a scan demands.
    zeros = jnp.zeros_like(codes_x[0, :, :1] * codes_w[0, :1], float)
    unroll = groups if groups <= FEW else 1
    total, _ = jax.lax.scan(add, zeros, (codes_x, codes_w, scale_x, scale_w), unroll=unroll)
    return total.reshape(*rows, outputs)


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
    """Returns the named scope that labels a matmul for `audit`; `x` is None for a lookup."""

    def bits_of(tensor: Tensor | None) -> int:
        if tensor is None:
            return 0
        return tensor.bits if isinstance(tensor, Quantized) else FLOAT

    bits_w, bits_x = bits_of(weight), bits_of(x)
    # Slashes separate scopes in the name stack.
    return jax.named_scope(f"{MARK}[{name.replace('/', '.')}|w{bits_w}|x{bits_x}]")
