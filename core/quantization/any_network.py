"""Quantizes any JAX function, unmodified, by replacing its products with integer products.

The function's jaxpr is interpreted. Where a weight that the policy names multiplies an activation,
in any axis order, whole or sliced, both are quantized and multiplied as in `tensor.matmul`. All
else runs unchanged, so flax, equinox and plain JAX networks need no special layers. ``CHANNEL`` is
one scale per output of a product (on whichever axis), per embedding row and per activation row.

    network = quantize(apply, policy)
    clips = network.init(params, inputs)               # calibrates activations on a batch
    outputs = network.apply(params, clips, inputs)     # differentiable: trains in few bits
    weights = network.deploy(params, clips, inputs)    # codes, which `apply` takes as params
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax

from . import _serialization
from ._tracing import activations, weights
from ._tracing.products import Use
from ._tracing.reader import Program, is_stored
from ._tracing.stored import Stored as Stored
from .audit import site_of
from .granularity import CHANNEL
from .policy import Policy, is_quantized, weight_paths
from .quantizer import Params, Quantizer
from .tensor import warn_without_native_kernels

_serialization.register()  # here, since whatever runs quantized parameters imports this module

LAYOUT = ("transpose", "reshape", "squeeze", "convert_element_type", "copy")  # some tracked ops
Clips = dict[str, Any]


class QuantizedNetwork(NamedTuple):
    """What `quantize` returns: pure functions, whose `inputs` are those after the parameters."""

    init: Callable[..., Clips]
    """``init(params, *inputs) -> clips`` of weights and activations, from a batch."""
    apply: Callable[..., Any]
    """``apply(params, clips, *inputs)``: the function's outputs, with integer products."""
    deploy: Callable[..., Any]
    """``deploy(params, clips, *inputs) -> params`` with packed codes in place of weights."""


def quantize(
    function: Callable[..., Any], policy: Policy, *, sites: Callable[[str], str] = site_of
) -> QuantizedNetwork:
    """Quantizes the products of a function according to a policy.

    Args:
        function: ``(params, *inputs) -> outputs``, such as the `apply` of a flax module.  It is
            traced for each shape of inputs, so jit what is returned.
        policy: rules for parameters, by path, and for the activations that multiply them.
        sites: maps a weight's path to its activation site; by default the last part of the path
            becomes "input". Weights that would then share a site, as with PyTorch's dotted names,
            each get their own: "a.b/input" for "a.b.weight".

    Raises:
        ValueError: when called, if a rule matches no parameter or site, or a parameter that it
            names is neither multiplied nor looked up.

    Example:
        >>> policy = Policy(((".*/kernel", sawb_plus(4, CHANNEL)),), ((".*", pact_plus(4)),))
        >>> network = quantize(model.apply, policy)
    """

    def init(params: Any, *inputs: Any) -> Clips:
        return _Traced(function, policy, sites, params, {}, inputs).calibrate()

    def apply(params: Any, clips: Clips, *inputs: Any) -> Any:
        return _Traced(function, policy, sites, params, clips, inputs).apply(clips)

    def deploy(params: Any, clips: Clips, *inputs: Any) -> Any:
        warn_without_native_kernels()
        return _Traced(function, policy, sites, params, clips, inputs).deploy(clips)

    return QuantizedNetwork(init, apply, deploy)


def apply_stored(
    function: Callable[..., Any], params: Any, inputs: Sequence[Any], *, native_attention: bool
) -> Any:
    """The outputs of a function whose parameters are codes already, and need no policy or clips.

    Args:
        function: ``(params, *inputs) -> outputs``, written for float parameters.
        params: with `Stored` weights in place of some arrays.
        inputs: the remaining arguments.
        native_attention: whether attention in the function runs in the native kernel on a CPU.
    """
    traced = _Traced(function, Policy(), site_of, params, {}, inputs)
    return traced.apply({}, native_attention=native_attention)


class _Traced:
    """A traced function with the quantizers, layouts and sites that a policy assigns."""

    def __init__(
        self,
        function: Callable[..., Any],
        policy: Policy,
        sites: Callable[[str], str],
        params: Any,
        clips: Clips,
        inputs: Sequence[Any],
    ):
        leaves, self._tree = jax.tree.flatten(params, lambda x: is_stored(x) or is_quantized(x))
        leaves = [weights.of_codes(leaf) if is_quantized(leaf) else leaf for leaf in leaves]
        self._program = Program.of(function, self._tree.unflatten(leaves), inputs)
        self._inputs = inputs
        self._leaves: dict[str, Any] = dict(zip(self._program.names, leaves, strict=True))
        stored = {name: leaf for name, leaf in self._leaves.items() if is_stored(leaf)}
        wanted = weight_paths(policy, dict.fromkeys(self._leaves, 0))
        wanted = {name: quantizer for name, quantizer in wanted.items() if name not in stored}
        names = [name for name in self._leaves if name in wanted or name in stored]
        self._sites = activations.find_sites(policy, sites, names, stored, clips)

        self._layouts: dict[str, Any] = {name: leaf.layout for name, leaf in stored.items()}
        for name, leaf in stored.items():
            if leaf.layout is None:  # files of the first format have none
                self._leaves[name] = weights.with_layout(leaf, self._uses.get(name, ()))
                self._layouts[name] = self._leaves[name].layout
        self._quantizers: dict[str, Quantizer] = {}
        for name, quantizer in wanted.items():
            uses = self._uses.get(name, ())
            if layout := weights.layout_of(self._leaves[name].shape, uses):
                self._layouts[name] = layout
                self._quantizers[name] = weights.adapt(quantizer, layout, uses)
        if missed := sorted(wanted.keys() - self._layouts.keys()):
            raise ValueError(
                f"`function` must multiply what `policy` quantizes, but did not multiply "
                f"{', '.join(missed)}; leave it out of the rules."
            )

    def calibrate(self) -> Clips:
        """The clips of weights and of activations."""
        clips = {}
        for name, quantizer in self._quantizers.items():
            with _named(name):
                matrices = weights.matrices_of(self._leaves[name], self._layouts[name], quantizer)
                if of_weight := quantizer.init(matrices):
                    clips[name] = of_weight
        leaves = [*self._rounded(clips).values()]
        run = functools.partial(self._program.run, leaves, self._inputs)
        return clips | activations.calibrate(run, self._sites, self._layouts, self._uses)

    def apply(self, clips: Clips, *, native_attention: bool = False) -> Any:
        """The function's outputs, with integer products."""

        def rounding(use: Use) -> tuple[Quantizer | None, Params]:
            site = self._sites[use.name]
            return site.quantizer, activations.clips_of(site, clips, self._layouts[use.name], use)

        leaves = [*self._rounded(clips).values()]
        outputs, _ = self._program.run(
            leaves, self._inputs, rounding=rounding, native_attention=native_attention
        )
        return outputs

    def deploy(self, clips: Clips) -> Any:
        """The parameters with weights replaced by codes."""
        leaves = dict(self._leaves)
        for name in self._quantizers:
            site, stored = self._sites[name], weights.for_inference(self._round(name, clips), name)
            leaves[name] = dataclasses.replace(stored, activation=site.quantizer, site=site.name)
        return self._tree.unflatten(leaves.values())

    @functools.cached_property
    def _uses(self) -> dict[str, list[Use]]:
        return self._program.survey([*self._leaves.values()], self._inputs, self._sites)

    def _rounded(self, clips: Clips) -> dict[str, Any]:
        return self._leaves | {name: self._round(name, clips) for name in self._quantizers}

    def _round(self, name: str, clips: Clips) -> Stored:
        """Quantizes one weight for training."""
        of_inputs = self._sites[name].quantizer
        by_row = of_inputs is not None and of_inputs.blocks == CHANNEL
        # Convolutions read packed codes only as products of patches, which need a scale by row.
        packs = by_row or not any(use.is_convolved for use in self._uses[name])
        quantizer, layout = self._quantizers[name], self._layouts[name]
        with _named(name):
            stored = weights.round_weight(
                self._leaves[name], clips.get(name, {}), quantizer, layout, packs
            )
        weights.warn_of_ruin(stored, self._leaves[name], name)
        return stored


@contextlib.contextmanager
def _named(name: str) -> Iterator[None]:
    """Prefixes a quantizer's ValueError with the name of the weight."""
    try:
        yield
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from error
