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

import dataclasses
from collections.abc import Callable
from typing import Any, ClassVar, NamedTuple, Protocol, TypeVar, overload

import jax

from ..trees import join, named_leaves
from . import _serialization
from ._tracing import candidates, recipes
from ._tracing.arguments import is_array
from ._tracing.editions import CURRENT_EDITION, Edition, find_edition
from ._tracing.plan import Plan, find_matrices
from ._tracing.stored import Stored as Stored
from ._tracing.stored import attach_clips
from ._tracing.traced import Clips, Traced, has_weights, is_weight
from ._tracing.trainable import Recipe, Trainable
from .audit import site_of
from .modules import frameworks
from .policy import Policy, low_bits

_serialization.register()

LAYOUT = ("transpose", "reshape", "squeeze", "convert_element_type", "copy")  # some tracked ops


class QuantizedNetwork(NamedTuple):
    """What `quantize` makes of a function: pure functions, which pass on all further arguments.

    Example:
        >>> network = gossamer.quantize(lambda params, x: x @ params["kernel"])
        >>> params, x = {"kernel": jnp.ones((64, 32))}, jnp.ones((2, 64))
        >>> network.apply(params, network.init(params, x), x).shape
        (2, 32)
    """

    init: Callable[..., Clips]
    """``init(params, *inputs) -> clips`` of weights and activations, from a batch."""
    apply: Callable[..., Any]
    """``apply(params, clips, *inputs)``: the function's outputs, with integer products."""
    deploy: Callable[..., Any]
    """``deploy(params, clips, *inputs) -> params`` with packed codes in place of weights."""


class _DataclassModule(Protocol):
    """A module of linen or equinox, to a type checker."""

    __dataclass_fields__: ClassVar[dict[str, Any]]


class _NnxModule(Protocol):
    """A module of nnx, to a type checker."""

    def set_attributes(self, *filters: Any, **attributes: Any) -> Any: ...


Module = TypeVar("Module", bound=_DataclassModule | _NnxModule)


@overload
def quantize(
    function: Module,
    policy: Policy | None = None,
    *,
    weight_bits: int | None = None,
    activation_bits: int | None = None,
    keep: str | None = None,
    sites: Callable[[str], str] = site_of,
    release: str | None = None,
) -> Module: ...
@overload
def quantize(
    function: Callable[..., Any],
    policy: Policy | None = None,
    *,
    weight_bits: int | None = None,
    activation_bits: int | None = None,
    keep: str | None = None,
    sites: Callable[[str], str] = site_of,
    release: str | None = None,
) -> QuantizedNetwork: ...
def quantize(
    function: Any,
    policy: Policy | None = None,
    *,
    weight_bits: int | None = None,
    activation_bits: int | None = None,
    keep: str | None = None,
    sites: Callable[[str], str] = site_of,
    release: str | None = None,
) -> Any:
    """Makes a model or a function train and run in few bits.

    This is for quantization-aware training. It is not the command ``gossamer quantize``, which
    rounds a trained network as `quantize_pretrained` does.

    Args:
        function: a module of flax linen, flax nnx or equinox; or a function ``(params, *inputs)``.
        policy: rules for parameters, by path, and for the activations that multiply them. By
            default `low_bits` of the next three arguments.
        weight_bits: 2 to 4, or 8; by default 4.
        activation_bits: 2 to 4, 8, or 32 for floats; by default 4. The inputs of 8-bit weights get
            at least 8.
        keep: a regular expression for the whole paths of parameters that stay in float.
        sites: maps a weight's path to its activation site; by default the last part of the path
            becomes "input". Weights that would then share a site, as with PyTorch's dotted names,
            each get their own: "a.b/input" for "a.b.weight".
        release: "0.5.0" rounds the weights and inputs that this release rounded, as its checkpoints
            need. By default the current rules decide, which are those of "0.6.0".

    Returns:
        For a module, a copy that is an instance of its class, with the same parameters and methods.
        If the policy learns clips, linen's `init` adds them; for nnx and equinox, ``init(*inputs)``
        returns a copy that has them. For a function, a `QuantizedNetwork`. `pack_model` deploys
        them all.

    Raises:
        ValueError: when called, if a rule matches no parameter or site, or a parameter that it
            names is neither multiplied nor looked up.

    Example:
        >>> import flax.linen as nn
        >>> model, x = gossamer.quantize(nn.Dense(32)), jnp.ones((2, 64))
        >>> variables = model.init(jax.random.key(0), x)
        >>> model.apply(variables, x).shape
        (2, 32)
    """
    options = {"weight_bits": weight_bits, "activation_bits": activation_bits, "keep": keep}
    given: dict[str, Any] = {name: x for name, x in options.items() if x is not None}
    if policy is None:
        policy = low_bits(**given)
    elif not isinstance(policy, Policy):
        raise TypeError(
            f"`policy` must be a `Policy`, got {policy!r}; for bits, write `weight_bits=`."
        )
    elif given:
        raise ValueError(f"`{next(iter(given))}` is for the default policy; give it or `policy`.")
    edition = find_edition(release)
    plan = Plan(policy, sites, edition=edition)
    if (module := frameworks.quantize_module(function, plan)) is not None:
        return module
    if isinstance(function, type) or not callable(function):
        raise TypeError(
            f"`function` must be an instance of a module, or a function of parameters and inputs, "
            f"got {function!r:.80}."
        )
    quantized = QuantizedFunction(function, policy, sites, edition)
    return QuantizedNetwork(quantized.init, quantized.apply, quantized.deploy)


@dataclasses.dataclass(eq=False)
class QuantizedFunction:
    """The functions of a `QuantizedNetwork`, and what `pack_model` must know of their calls."""

    function: Callable[..., Any]
    policy: Policy
    sites: Callable[[str], str]
    edition: Edition = CURRENT_EDITION
    _constants: dict[str, str] = dataclasses.field(default_factory=dict)
    _recipes: dict[str, Recipe] = dataclasses.field(default_factory=dict)
    _has_clips: bool = False
    _has_warned: bool = False

    def init(self, params: Any, *inputs: Any, **keywords: Any) -> Clips:
        """See `QuantizedNetwork.init`."""
        self._constants = candidates.find_constants(_name_arrays(params))
        clips = self._trace(params, None, inputs, keywords).calibrate()
        self._has_clips |= bool(clips)
        return clips

    def apply(self, params: Any, clips: Clips, *inputs: Any, **keywords: Any) -> Any:
        """See `QuantizedNetwork.apply`."""
        return self._trace(params, clips, inputs, keywords).apply(clips)

    def deploy(self, params: Any, clips: Clips, *inputs: Any, **keywords: Any) -> Any:
        """See `QuantizedNetwork.deploy`."""
        return self._trace(params, clips, inputs, keywords).deploy(clips)

    def attach_roundings(self, params: Any, clips: Clips | None) -> Any:
        """Returns the parameters with weights that carry their rounding and their clips."""
        if not self._recipes and not has_weights(params):
            raise ValueError(
                "no call has shown yet how the function uses its weights; call `init`."
            )
        if clips is None and self._has_clips:
            raise ValueError("the policy learns clips; write `pack_model(network, params, clips)`.")
        known = clips or {}

        def attach(path: Any, leaf: Any) -> Any:
            if isinstance(leaf, Stored):
                return attach_clips(leaf, known.get(leaf.site, {}))
            if is_weight(leaf) or (recipe := self._recipes.get(name := join(path))) is None:
                return leaf
            of_inputs = known.get(recipe.site) or known.get(self.sites(name), {})
            return Trainable(leaf, known.get(name, {}), of_inputs, recipe)

        return jax.tree.map_with_path(attach, params, is_leaf=is_weight)

    def _trace(self, params: Any, clips: Clips | None, inputs: Any, keywords: Any) -> Traced:
        options = self.policy, self.sites, clips, self._constants, self.edition
        traced = Traced(self.function, params, inputs, keywords, *options)
        self._recipes |= traced.recipes
        self._has_clips |= bool(clips)
        if not self._has_warned and not has_weights(params) and self.edition > Edition.V0_5:
            shapes, decisions = find_matrices(_name_arrays(params)), traced.reasons | self._recipes
            self._has_warned = recipes.warn_of_floats(self.policy, shapes, decisions)
        return traced


def _name_arrays(params: Any) -> dict[str, Any]:
    return {name: leaf for name, leaf in named_leaves(params, is_weight) if is_array(leaf)}
