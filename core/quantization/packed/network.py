"""A deployed network and its file, after post-training or quantization-aware training.

"Deployed" means ready for inference with packed weights. A `StoredInFormat` is a packed weight in
another runtime's format. A `ModuleFunction` is an NNX or Equinox module as a function of its
arrays. `Traced` traces a call to a jaxpr, and evaluates it with integer matmuls; `run_call` can do
so operation by operation. `NEEDS_VALUES` are JAX's errors for Python code that reads a traced
value.
"""

import dataclasses
import functools
import math
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp

from ...guards import user_warnings
from ...jax_tools import current_trace
from ...jax_tools.trees import count_bytes, join, named_leaves
from .. import _serialization
from .._tracing import convolution_methods
from .._tracing.stored import StoredInFormat, is_stored
from .._tracing.traced import NEEDS_VALUES, Traced, is_weight
from ..files import network_file
from ..fusion.inference import Inference
from ..fusion.program import fuse
from ..in_layers.layer_variables import is_deployed_by_layers
from ..modules import linen_variables, marks
from ..modules.frameworks import ModuleFunction, as_function, find_linen
from ..qat import QuantizedNetwork, find_function, quantize
from . import _module_file

_serialization.register()  # here, since whatever deploys quantized parameters imports this module


@dataclasses.dataclass(frozen=True)
class Report:
    """Sizes and accuracy of a quantized network; `print` it."""

    bits: Mapping[str, int]
    """The width of each parameter of two or more axes, by name: 4, 8, or that of its dtype."""
    bits_per_weight: float
    """The mean width of all parameters, including scales."""
    bytes: int
    """The size of all arrays in memory, where 2- and 3-bit weights take 4 bits; their file is
    smaller. Weights in another runtime's format count with their size in that runtime."""
    float_bytes: int
    """The size of the original parameters."""
    divergence: float
    """The distance of the outputs from the float network's, on the batches that were held out;
    NaN after training, where there is no float network to compare with."""
    logits: bool
    """Whether `divergence` is a KL divergence in nats; otherwise a relative squared error."""
    float_convolutions: tuple[str, ...] = ()
    """The names of quantized kernels that XLA convolves in float, since integers would be slower
    or `activation_bits` is 32."""

    def __str__(self) -> str:
        """Summarizes the size, the bit widths and the divergence in one line."""
        widths = [*self.bits.values()]
        counts = ", ".join(f"{widths.count(bits)} in {bits} bits" for bits in sorted({*widths}))
        unit = "nats" if self.logits else "of the mean square (relative MSE)"
        num_in_float = len(self.float_convolutions)
        remark = f"; convolutions that run in float: {num_in_float}" if num_in_float else ""
        if not math.isnan(self.divergence):
            divergence = f"divergence from float on held-out batches {self.divergence:.3g} {unit}"
            remark = f"; {divergence}{remark}"
        return (
            f"{_in_megabytes(self.bytes)} MB of {_in_megabytes(self.float_bytes)}, "
            f"{self.bits_per_weight:.2f} bits a weight (matrices: {counts}){remark}"
        )


@dataclasses.dataclass(frozen=True, eq=False)
class PretrainedNetwork:
    """A function and its parameters, of which the matrices are packed codes."""

    function: Callable[..., Any]
    """``(params, *inputs) -> outputs`` as it was written, for float parameters."""
    params: Any = dataclasses.field(repr=False)
    """The quantized parameters, in the tree structure of the float ones."""
    report: Report

    def __call__(self, *inputs: Any, **keywords: Any) -> Any:
        """The function's outputs with these weights, by a compiled program; it needs no `jit`.

        Each shape is compiled at its first use. On a CPU the kernels are fused, so the outputs
        may differ in rounding from ``self.apply(self.params, ...)``. Under a JAX transformation, or
        with sharded arrays, they are the same.
        """
        return self._inference(self.params, *inputs, **keywords)

    @property
    def module(self) -> Any:
        """A new module of the model's class that runs the packed weights.

        An NNX or Equinox module contains them. A Linen module takes them in ``apply(params, ...)``.
        """
        if (linen_module := find_linen(self.function)) is not None:
            return quantize(linen_module)  # packed weights carry their own quantizers
        if not isinstance(self.function, ModuleFunction):
            raise TypeError(
                "`.module` is not available, because this network was created from a function, not "
                "a module. Call `network.apply(network.params, ...)` instead."
            )
        return self.function.bind(self.params)

    @property
    def state(self) -> Any:
        """For a model of equinox: a new ``equinox.nn.State`` with the packed statistics."""
        if not isinstance(self.function, ModuleFunction) or self.function.state is None:
            raise AttributeError(
                "this network has no state. For a stateful Equinox module, pass its "
                "`equinox.nn.State` to both `pack_model` and `load_pretrained`."
            )
        return self.function.bind_state(self.params)

    def apply(
        self, params: Any, *inputs: Any, native_attention: bool = True, **keywords: Any
    ) -> Any:
        """The function's outputs, with integer matmuls; jit it. See `deployed` for the option."""
        function = deployed(self.function, native_attention=native_attention)
        return function(params, *inputs, **keywords)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Atomically writes a safetensors file with a checksum; see `load_pretrained`.

        If the weights are sharded across processes, all must call it. Each writes the full file.
        """
        report = dataclasses.asdict(self.report)
        # Loading derives this field from the weights, and older releases would reject it.
        del report["float_convolutions"]
        # Plain dictionaries, so that loading needs no template.
        is_linen = find_linen(self.function) is not None
        params = linen_variables.as_plain(self.params) if is_linen else self.params
        notes = {"report": report}
        if isinstance(self.function, ModuleFunction):
            notes |= _module_file.make_notes(self.function)
        network_file.write(path, params, {}, notes)

    def save_onnx(self, path: str | os.PathLike[str], original: str | os.PathLike[str]) -> None:
        """Atomically writes an ONNX model with these quantized weights, for ONNX Runtime.

        `original` is the float ONNX file from which `from_onnx` read this network.
        """
        from ..files import onnx_file  # which needs the reader of graphs

        onnx_file.write(Path(path), Path(original), self.params)

    @functools.cached_property
    def _inference(self) -> Inference:
        return Inference(deployed(self.function))


def deployed(function: Callable[..., Any], *, native_attention: bool = True) -> Callable[..., Any]:
    """Wraps a function written for float parameters so that it accepts quantized parameters.

    The quantized parameters can be packed weights or the result of `trainable`.

    Args:
        function: a function ``(params, *inputs) -> outputs``, such as one decoding step.
        native_attention: whether to substitute faster implementations on CPU. Attention that is
            recognized in `function` then runs in a native float32 kernel, and any exact GELU that
            accompanies it is replaced with a faster form, as are depthwise convolutions. If False,
            these operations run as written.

    Example:
        >>> apply = lambda params, x: x @ params["kernel"]
        >>> params = {"kernel": jax.random.normal(jax.random.key(0), (64, 32))}
        >>> batches = list(jax.random.normal(jax.random.key(1), (10, 32, 64)))
        >>> small = gossamer.quantize_pretrained(apply, params, batches)
        >>> predict = lambda params, x: apply(params, x).argmax(-1)  # written for float parameters
        >>> jax.jit(gossamer.deployed(predict))(small.params, batches[0]).shape
        (32,)
    """
    if isinstance(function, QuantizedNetwork):  # which would quantize packed weights again
        function = find_function(function).function
    linen_module = find_linen(function)
    is_linen = linen_module is not None
    # A module from `quantize` records how it is quantized in the attribute `marks.MARK`.
    is_float_linen = is_linen and getattr(linen_module, marks.MARK, None) is None
    is_module = is_linen or isinstance(function, ModuleFunction)
    function = as_function(function) if is_linen else function

    @functools.wraps(function, updated=())
    def apply(params: Any, *inputs: Any, **keywords: Any) -> Any:
        """Calls `function`, with integer matmuls for the quantized weights in `params`."""
        if is_deployed_by_layers(params):
            raise ValueError(
                "`deployed` cannot apply the papers' policies, which the model's own layers "
                "follow. Call `small.module`, or the model that `quantize` returned, directly with "
                "these variables."
            )
        quantized_weights = {name: x for name, x in named_leaves(params, is_weight) if is_weight(x)}
        if is_float_linen and not quantized_weights:
            user_warnings.warn(
                "`deployed` received variables without any quantized weights, so the module "
                "computes in float. Pass `pack_model(model, variables).params`, or call the model "
                "that `quantize` returned."
            )
        can_run_eagerly = _can_run_eagerly(quantized_weights)
        # Outside `jit`, a module runs operation by operation, unless `native_attention` is off.
        # Everything else is traced, and runs that way only if its Python code reads array values.
        prefers_eager = is_module and can_run_eagerly and native_attention
        if not prefers_eager:
            try:
                traced = Traced(function, params, inputs, keywords)
            except NEEDS_VALUES:
                if not can_run_eagerly:
                    raise
            else:
                # Packed weights carry their clipping thresholds, so none are passed.
                return traced.apply({}, native_attention=native_attention)

        def call_function(_: Any, stand_ins: Mapping[str, Any]) -> Any:
            """Calls `function` with the arrays that `run_call` supplies for the weights."""
            substituted = jax.tree.map_with_path(
                lambda path, leaf: stand_ins.get(join(path), leaf), params, is_leaf=is_weight
            )
            return function(substituted, *inputs, **keywords)

        from .._tracing.call import run_call  # late: a call that is traced whole needs none of it

        return run_call(quantized_weights, (inputs, keywords), call_function)

    return apply


def _can_run_eagerly(quantized_weights: Mapping[str, Any]) -> bool:
    """Whether a call with these weights can run operation by operation, without a jaxpr."""
    # Only the full jaxpr shows where merged LoRA adapters are used. It also shows which axes of a
    # weight are inputs, for which a weight from the oldest file format has no `layout`.
    needs_jaxpr = any(
        weight.adapter or not weight.layout
        for weight in quantized_weights.values()
        if is_stored(weight)
    )
    return bool(quantized_weights) and not needs_jaxpr and current_trace.is_eager()


def for_inference(function: Callable[..., Any]) -> Callable[..., Any]:
    """Like `deployed`, with fused kernels, for a function that is never transformed; see `fuse`."""
    return fuse(deployed(function))


def describe(function: Callable[..., Any], params: Any) -> PretrainedNetwork:
    """Wraps packed weights in a `PretrainedNetwork`, with a report whose divergence is NaN."""
    leaves = jax.tree.leaves(params, is_stored)
    float_bytes = sum(math.prod(x.shape) * jnp.dtype(x.dtype).itemsize for x in leaves)
    report = make_report(params, float_bytes, math.nan, logits=True)
    return PretrainedNetwork(function, params, report)


def make_report(params: Any, float_bytes: int, divergence: float, *, logits: bool) -> Report:
    """Counts the bits and bytes of quantized parameters."""
    leaves = dict(named_leaves(params, is_stored))
    bits = {
        name: _count_bits(leaf)
        for name, leaf in leaves.items()
        if len(leaf.shape) > 1 and jnp.issubdtype(leaf.dtype, jnp.floating)
    }
    num_bytes = sum(map(_count_deployed_bytes, leaves.values()))
    elements = sum(math.prod(leaf.shape) for leaf in leaves.values())
    float_convolutions = name_float_convolutions(params)
    return Report(
        bits,
        8 * num_bytes / elements,
        num_bytes,
        float_bytes,
        divergence,
        logits,
        float_convolutions,
    )


def _count_bits(leaf: Any) -> int:
    if isinstance(leaf, StoredInFormat):
        return leaf.quantizer.bits
    return leaf.codes.bits if is_stored(leaf) else 8 * leaf.dtype.itemsize


def _count_deployed_bytes(leaf: Any) -> int:
    """Returns the size of a parameter; for another runtime's format, its size in that runtime."""
    if not isinstance(leaf, StoredInFormat):
        return count_bytes(leaf)
    scale_bytes = leaf.codes.scale.size * jnp.dtype(leaf.quantizer.scale_dtype).itemsize
    return math.prod(leaf.shape) * leaf.quantizer.bits // 8 + scale_bytes


def name_float_convolutions(params: Any) -> tuple[str, ...]:
    """Returns the paths of the quantized convolution kernels that run dequantized, in float."""
    return tuple(
        name
        for name, leaf in named_leaves(params, is_stored)
        if is_stored(leaf)
        and leaf.convolution
        # The method was chosen as float, or the inputs have no quantizer.
        and (leaf.convolution == convolution_methods.FLOAT or leaf.activation is None)
    )


def _in_megabytes(size: int) -> str:
    """Formats bytes as megabytes: three significant digits, but never an exponent."""
    return f"{size / 1e6:.3g}" if size < 1e8 else f"{size / 1e6:,.0f}"
