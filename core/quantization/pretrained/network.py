"""The result of `quantize_pretrained`, and its file format."""

import dataclasses
import functools
import math
import os
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from ...trees import named_leaves
from .._tracing import convolutions
from .._tracing.reader import is_stored
from ..any_network import apply_stored
from ..files import weight_file
from ..files.network_file import place_leaves


@dataclasses.dataclass(frozen=True)
class Report:
    """Sizes and accuracy of a quantized network; `print` it."""

    bits: Mapping[str, int]
    """The width of each parameter of two or more axes, by name: 4, 8, or that of its dtype."""
    bits_per_weight: float
    """The mean width of all parameters, including scales."""
    bytes: int
    """The size of all arrays, excluding the file's header."""
    float_bytes: int
    """The size of the original parameters."""
    divergence: float
    """The distance of the outputs from the float network's, on the batches that were held out."""
    logits: bool
    """Whether `divergence` is a KL divergence in nats; otherwise a relative squared error."""
    float_convolutions: tuple[str, ...] = ()
    """The names of quantized kernels that XLA convolves in float, since integers would be slower
    or `activation_bits` is 32."""

    def __str__(self) -> str:
        widths = [*self.bits.values()]
        counts = ", ".join(f"{widths.count(bits)} in {bits} bits" for bits in sorted({*widths}))
        unit = "nats" if self.logits else "of the mean square"
        in_float = len(self.float_convolutions)
        remark = f"; convolutions that run in float: {in_float}" if in_float else ""
        return (
            f"{_in_megabytes(self.bytes)} MB of {_in_megabytes(self.float_bytes)}, "
            f"{self.bits_per_weight:.2f} bits a weight (matrices: {counts}); "
            f"divergence from float on held-out batches {self.divergence:.3g} {unit}{remark}"
        )


@dataclasses.dataclass(frozen=True, eq=False)
class PretrainedNetwork:
    """A function and its parameters, of which the matrices are packed codes."""

    function: Callable[..., Any]
    """``(params, *inputs) -> outputs`` as it was written, for float parameters."""
    params: Any = dataclasses.field(repr=False)
    """The quantized parameters, in the tree structure of the float ones."""
    report: Report

    def apply(self, params: Any, *inputs: Any, native_attention: bool = True) -> Any:
        """The function's outputs, with integer products; jit it. See `deployed` for the option."""
        return deployed(self.function, native_attention=native_attention)(params, *inputs)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Atomically writes a safetensors file with a checksum; see `load_pretrained`."""
        report = dataclasses.asdict(self.report)
        del report["float_convolutions"]  # the weights tell them, and older releases refuse the key
        notes = {"report": report, "tree": _outline(self.params)}
        leaves = dict(named_leaves(self.params, is_stored))
        weight_file.write(path, weight_file.Contents(leaves, {}, notes))


def deployed(function: Callable[..., Any], *, native_attention: bool = True) -> Callable[..., Any]:
    """Lets any function of the float parameters take the quantized ones.

    Args:
        function: ``(params, *inputs) -> outputs``, such as one step of generating.
        native_attention: on a CPU, attention that is recognized in the function runs in a native
            kernel, in float32, and an exact GELU beside it and depthwise convolutions take faster
            forms. False leaves all as they are written.

    Example:
        >>> logits, cache = jax.jit(deployed(step))(small.params, token, cache)
    """

    @functools.wraps(function, updated=())
    def apply(params: Any, *inputs: Any) -> Any:
        return apply_stored(function, params, inputs, native_attention=native_attention)

    return apply


def load_pretrained(
    path: str | os.PathLike[str], apply: Callable[..., Any], like: Any = None
) -> PretrainedNetwork:
    """Loads what `PretrainedNetwork.save` wrote.

    Args:
        path: the file.
        apply: the function, as `quantize_pretrained` took it.
        like: the float parameters or their shapes; needed only where they are more than
            dictionaries, lists and tuples, as those of equinox and flax nnx are.

    Raises:
        ValueError: if the file is of another format or network, or damaged.

    Example:
        >>> small = load_pretrained("model.safetensors", apply)
    """
    leaves, _, notes = weight_file.read(path, "write it by `save` of a pretrained network")
    if "report" not in notes:
        raise ValueError(f"{os.fspath(path)}: written by `save` of a policy; read it by `load`.")
    if like is None and notes["tree"] is None:
        raise ValueError(
            f"{os.fspath(path)}: its parameters are a tree of classes; give them as `like`, or "
            "their shapes by jax.eval_shape."
        )
    params = _rebuild(notes["tree"], leaves) if like is None else place_leaves(leaves, like, path)
    report = Report(**notes["report"], float_convolutions=_name_float_convolutions(params))
    return PretrainedNetwork(apply, params, report)


def make_report(params: Any, float_bytes: int, divergence: float, *, logits: bool) -> Report:
    """Counts the bits and bytes of quantized parameters."""
    leaves = dict(named_leaves(params, is_stored))
    bits = {
        name: leaf.codes.bits if is_stored(leaf) else 8 * leaf.dtype.itemsize
        for name, leaf in leaves.items()
        if len(leaf.shape) > 1 and jnp.issubdtype(leaf.dtype, jnp.floating)
    }
    size = count_bytes(params)
    elements = sum(math.prod(leaf.shape) for leaf in leaves.values())
    in_float = _name_float_convolutions(params)
    return Report(bits, 8 * size / elements, size, float_bytes, divergence, logits, in_float)


def _name_float_convolutions(params: Any) -> tuple[str, ...]:
    """The quantized kernels that are dequantized for their convolutions."""
    return tuple(
        name
        for name, leaf in named_leaves(params, is_stored)
        if is_stored(leaf)
        and leaf.convolution
        and (leaf.convolution == convolutions.FLOAT or leaf.activation is None)
    )


def _in_megabytes(size: int) -> str:
    """Three digits, but never an exponent."""
    return f"{size / 1e6:.3g}" if size < 1e8 else f"{size / 1e6:,.0f}"


def count_bytes(tree: Any) -> int:
    """The size of all arrays of a tree."""
    return sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(tree))


def _outline(params: Any) -> Any:
    """The structure of a tree of plain containers, as JSON with leaf names; else None."""
    names = iter(name for name, _ in named_leaves(params, is_stored))

    def outline(node: Any) -> Any:
        if node is None:
            return ["none", []]
        if is_stored(node) or isinstance(node, jax.Array):
            return ["leaf", next(names)]
        if type(node) in (list, tuple):
            return [type(node).__name__, [*map(outline, node)]]
        if type(node) is dict and all(type(key) in (str, int) for key in node):
            return ["dict", [[key, outline(node[key])] for key in sorted(node)]]
        raise TypeError(type(node))

    try:
        return outline(params)
    except TypeError:
        return None


def _rebuild(outline: Any, leaves: Mapping[str, Any]) -> Any:
    """The tree that `_outline` described, with the leaves of those names."""
    kind, content = outline
    if kind == "dict":
        return {key: _rebuild(branch, leaves) for key, branch in content}
    if kind in ("list", "tuple"):
        return (list if kind == "list" else tuple)(_rebuild(branch, leaves) for branch in content)
    return leaves[content] if kind == "leaf" else None
