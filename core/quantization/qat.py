"""Quantizes an unmodified JAX function, by replacing its matmuls with integer matmuls.

`quantize` traces the function and interprets its jaxpr. Wherever a weight that the policy selects
multiplies an activation, both operands are quantized and multiplied as integers. The weight may be
transposed, reshaped or sliced first. All other operations run unchanged, so Flax, Equinox and plain
JAX models need no special layers. The granularity ``CHANNEL`` means one scale for each output
feature of a matmul, for each row of an embedding table, and for each token of an activation.

    network = quantize(apply, policy)
    outputs = network(params, inputs)

A policy that learns clipping thresholds needs explicit state instead:

    clips = network.init(params, inputs)               # calibrates the thresholds on a batch
    outputs = network.apply(params, clips, inputs)     # differentiable, for training
    weights = network.deploy(params, clips, inputs)    # packed weights, which `apply` also accepts

`Traced` is the jaxpr of one call, with its decisions; its `types` are the parameters' shapes and
dtypes.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, Protocol, overload

import jax

from ..jax_tools import current_trace
from ..jax_tools.trees import join, named_leaves
from . import _serialization
from ._tracing import activations, candidates
from ._tracing.arguments import is_array
from ._tracing.editions import Edition, find_edition
from ._tracing.plan import Parameter, Plan, needs_clips
from ._tracing.stored import Stored as Stored
from ._tracing.stored import attach_clips
from ._tracing.traced import NEEDS_VALUES, Clips, Traced, has_weights, is_weight
from ._tracing.trainable import Recipe, Trainable
from .modules import frameworks, named_policies, seen_calls
from .policy import Policy, low_bits, site_of, with_defaults_of_0_10

_serialization.register()


@dataclasses.dataclass(frozen=True)
class QuantizedNetwork:
    """The result of `quantize` for a function. Call it like the original function.

    If the policy learns clipping thresholds, use the three fields instead, which take and return
    these thresholds as `clips`, and pass further arguments on to the function.

    The first call fixes which weights are quantized, and along which axes. Later calls and
    `pack_model` follow that decision. For modules, the decisions are also kept in a process-wide
    registry, so that an equal module can be packed without being called.

    Example:
        >>> network = gossamer.quantize(lambda params, x: x @ params["kernel"])
        >>> params, x = {"kernel": jnp.ones((64, 32))}, jnp.ones((2, 64))
        >>> jax.jit(network)(params, x).shape
        (2, 32)
        >>> network.apply(params, network.init(params, x), x).shape
        (2, 32)
    """

    init: Callable[..., Clips]
    """``init(params, *inputs) -> clips`` calibrates the clipping thresholds on a batch."""
    apply: Callable[..., Any]
    """``apply(params, clips, *inputs)`` runs the function with integer matmuls."""
    deploy: Callable[..., Any]
    """``deploy(params, clips, *inputs) -> params`` replaces the weights with packed integers."""

    def __call__(self, params: Any, /, *inputs: Any, **keywords: Any) -> Any:
        """Runs the function with integer matmuls."""
        return find_function(self).call(params, inputs, keywords)

    def __repr__(self) -> str:
        quantized = getattr(self.apply, "__self__", None)
        if not isinstance(quantized, QuantizedFunction):  # The fields hold other functions.
            return f"QuantizedNetwork{self.init, self.apply, self.deploy}"
        return f"quantize({quantized.function!r}, {quantized.plan.describe_bits()!r})"


class _DataclassModule(Protocol):
    """Describes a Linen or Equinox module to the type checker."""

    __dataclass_fields__: ClassVar[dict[str, Any]]


class _NnxModule(Protocol):
    """Describes an NNX module to the type checker."""

    def set_attributes(self, *filters: Any, **attributes: Any) -> Any: ...


@overload
def quantize[Module: _DataclassModule | _NnxModule](
    function: Module,
    policy: Policy | str | None = None,
    *,
    weight_bits: int | None = None,
    activation_bits: int | None = None,
    keep: str | None = None,
    lora: bool | None = None,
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
    lora: bool | None = None,
    sites: Callable[[str], str] = site_of,
    release: str | None = None,
) -> QuantizedNetwork: ...
def quantize(
    function: Any,
    policy: Policy | str | None = None,
    *,
    weight_bits: int | None = None,
    activation_bits: int | None = None,
    keep: str | None = None,
    lora: bool | None = None,
    sites: Callable[[str], str] = site_of,
    release: str | None = None,
) -> Any:
    """Wraps a module or function for quantization-aware training (QAT).

    This is the recommended way to do QAT. The forward pass uses quantized weights and activations,
    while any optimizer trains the underlying float parameters. The alternatives are for special
    cases:

    - `straight_through` wraps the optimizer instead of the model. Use it for weight-only QAT when
      you cannot change the model.
    - `trainable` fine-tunes a model whose weights are already packed.
    - `fake_quantize` is a building block that quantizes a parameter pytree, for writing your own
      quantized layers.

    For post-training quantization, use `quantize_pretrained` or the ``gossamer quantize`` command.

    Args:
        function: a Flax Linen, Flax NNX or Equinox module, or a function ``(params, *inputs)``.
        policy: the rules that assign quantizers to parameters, by path, and to their input
            activations. Defaults to `low_bits` with the next three arguments. The papers' speech
            models and the networks of `vision.create` also accept a name from their
            `named_policies`, such as "int4_bac", or a copy of such a policy that
            ``dataclasses.replace`` has edited. The next three arguments edit these policies too,
            and cannot be combined with any other.
        weight_bits: the bit width of weights: 2, 3, 4 (the default) or 8.
        activation_bits: the bit width of activations: 2, 3, 4, 8 (the default), or 32 to leave them
            in float. Layers with 8-bit weights use at least 8-bit activations.
        keep: a regular expression for the full paths of parameters that stay in float. Routers of
            experts stay in float anyway.
        lora: whether to merge each LoRA adapter into its base weight and quantize the sum, both in
            training and when saving. By default, that happens for other runtimes' policies, such as
            `q4_0`, and where the model itself computes ``W + A @ B``. A log message names adapters
            that cannot be merged; with True, these are errors or warnings. Unmerged adapters are
            weights like any others, and can still be switched off after packing.
        sites: a function that maps a weight's path to its activation site, the name by which
            `policy` refers to the layer's input. By default, the last path component is replaced
            with "input". Weights that would then share a site, as with PyTorch's dotted names, get
            separate sites: "a.b/input" for "a.b.weight".
        release: only for a training checkpoint of an earlier release, from "0.5.0" to "0.12.0":
            that release, whose rules and defaults then apply, also those of `low_bits` and `nvfp4`.
            Arguments that you pass take precedence.

    Returns:
        For a module, a quantized copy that is an instance of the module's class, with the same
        parameters and methods. If the policy learns clipping thresholds, Linen's `init` adds them
        to the variables, and ``from_float(variables, *inputs)`` to float variables that are trained
        already; both start them from the given batch. For NNX and Equinox, ``init(*inputs)``
        returns a copy that contains them. For a function, a `QuantizedNetwork` with the same call
        signature. After training, pass either result to `pack_model` for deployment.

    Raises:
        ValueError: if a policy rule matches no parameter or activation site, or selects a parameter
            that is not used in a matmul, convolution or embedding lookup. This error can be
            deferred until the model is called.

    Example:
        >>> import flax.linen as nn
        >>> model, x = gossamer.quantize(nn.Dense(32)), jnp.ones((2, 64))
        >>> variables = model.init(jax.random.key(0), x)
        >>> model.apply(variables, x).shape
        (2, 32)
    """
    options = {"weight_bits": weight_bits, "activation_bits": activation_bits, "keep": keep}
    passed: dict[str, Any] = {name: x for name, x in options.items() if x is not None}
    # Three cases follow: a model whose own layers apply the policy, any other module, a function.
    if (module := named_policies.quantize(function, policy, **passed)) is not None:
        return module
    if policy is None:
        policy = low_bits(**passed)
    elif not isinstance(policy, Policy):
        raise TypeError(
            f"`policy` must be a `Policy`, got {policy!r}. To set the bit width, use the keyword "
            "argument `weight_bits=`. Only gossamer's speech and image models have named policies."
        )
    elif passed:
        raise ValueError(
            f"cannot pass both `policy` and `{next(iter(passed))}`, which only configures the "
            "default policy and the named ones. Remove one of the two arguments."
        )
    edition = find_edition(release)
    if not edition.has_current_policies:
        policy = with_defaults_of_0_10(policy)
    plan = Plan(policy, sites, edition=edition)
    plan.choose_lora(lora)
    if (module := frameworks.quantize_module(function, plan)) is not None:
        return module
    if isinstance(function, QuantizedNetwork):
        raise TypeError(
            "the function is quantized already. Pass the original float function to `quantize`."
        )
    if isinstance(function, type) or not callable(function):
        raise TypeError(
            "`function` must be a module instance or a function with the signature "
            f"`(params, *inputs)`, got {function!r:.80}."
        )
    quantized = QuantizedFunction(function, policy, sites, edition)
    # A `QuantizedFunction` makes its own plan, which needs the choice for `lora` too.
    quantized.plan.lora = plan.lora
    network = QuantizedNetwork(quantized.init, quantized.apply, quantized.deploy)
    # `jax.jit` resolves `static_argnames` with `inspect.signature`, which follows this attribute.
    object.__setattr__(network, "__wrapped__", function)
    return network


def find_function(network: QuantizedNetwork) -> "QuantizedFunction":
    """Returns the object whose methods are a network's `init`, `apply` and `deploy`."""
    return getattr(network.apply, "__self__")  # noqa: B009, its declared type has no such attribute


@dataclasses.dataclass(eq=False)
class QuantizedFunction:
    """Implements a `QuantizedNetwork`, and records the decisions that `pack_model` needs."""

    function: Callable[..., Any]
    policy: Policy
    sites: Callable[[str], str]
    edition: Edition
    _has_clips: bool = False
    closed_over_shapes: Sequence[tuple[int, ...]] = ()  # of float arrays in the closure
    other_vectors: frozenset[bytes] = frozenset()  # fingerprints, also of those among the inputs

    @functools.cached_property
    def plan(self) -> Plan:
        """The quantizer and layout that the calls so far have chosen for each weight."""
        return Plan(self.policy, self.sites, edition=self.edition)

    def call(self, params: Any, inputs: Sequence[Any], keywords: Mapping[str, Any]) -> Any:
        """Runs the function with integer matmuls; raises if the policy needs learned thresholds."""
        try:
            traced = self._trace(params, {}, inputs, keywords)
        except NEEDS_VALUES:
            # The function's Python code reads array values. It can run operation by operation only
            # outside `jit`, and without merging LoRA adapters, which needs the whole jaxpr.
            if not current_trace.is_eager() or self.plan.merges_lora:
                raise
            return self._call_eagerly(params, inputs, keywords)
        for name, recipe in traced.recipes.items():
            if needs_clips(recipe, traced.types[name]):
                raise ValueError(
                    f"the policy learns clipping thresholds for {name}. Use "
                    "`clips = network.init(params, x)`, then `network.apply(params, clips, x)`."
                )
        return traced.apply({})

    def init(self, params: Any, *inputs: Any, **keywords: Any) -> Clips:
        """Decides how each weight is quantized, and returns thresholds calibrated on one batch."""
        # Parameters that look like masks, sinusoids or sparse filters may have to stay in float.
        self.plan.constants |= candidates.find_constants(_arrays_by_path(params))
        traced = self._trace(params, None, inputs, keywords, is_init=True)
        # After `straight_through`, `pack_model` logs these, as they may be stale batch statistics.
        self.closed_over_shapes = traced.list_closed_over_shapes()
        self.other_vectors = seen_calls.take_fingerprints(traced.list_other_vectors())
        clips = traced.calibrate()
        self._has_clips |= bool(clips)
        return clips

    def apply(self, params: Any, clips: Clips, *inputs: Any, **keywords: Any) -> Any:
        """Runs the function with integer matmuls, and with the clipping thresholds `clips`."""
        return self._trace(params, clips, inputs, keywords).apply(clips)

    def deploy(self, params: Any, clips: Clips, *inputs: Any, **keywords: Any) -> Any:
        """Returns `params` with packed weights; `inputs` show how the function uses each one."""
        return self._trace(params, clips, inputs, keywords).deploy(clips)

    def attach_roundings(self, params: Any, clips: Clips | None) -> Any:
        """Prepares trained parameters for packing, which then needs no call of the function.

        Each weight that earlier calls have quantized becomes a `Trainable`: the float weight with
        its LoRA adapter merged in, its recipe, and its thresholds from `clips`.
        """
        if not self.plan.has_decisions and not has_weights(params):
            raise ValueError(
                "cannot tell which weights to quantize, because no call has shown yet how the "
                "function uses them. Call `network.init(params, x)` first."
            )
        if clips is None and self._has_clips:
            raise ValueError(
                "the policy learns clipping thresholds, but `clips` was not passed. Use "
                "`pack_model(network, params, clips)`."
            )
        clips_by_name = clips or {}
        shapes = {name: x.value.shape for name, x in self._find_parameters(params).items()}
        if self.plan.has_decisions:
            self.plan.complete(shapes)  # Fills in missing decisions, and checks the shapes.
            self.plan.read_values(_arrays_by_path(params), again=True)
        with_lora = self.plan.merge_adapters(_arrays_by_path(params))
        adapters = self.plan.find_adapters()

        def attach(path: Any, leaf: Any) -> Any:
            """Wraps a selected float weight in a `Trainable`; gives a packed one its thresholds."""
            if isinstance(leaf, Stored):
                return attach_clips(leaf, clips_by_name.get(leaf.site, {}))
            name = join(path)
            leaf = with_lora.get(name, leaf)
            recipe = self.plan.for_packing(name, leaf) if name in shapes else None
            if not isinstance(recipe, Recipe):
                return leaf
            input_clips = self._find_input_clips(name, recipe, clips_by_name)
            recipe = recipe.merging(name, adapters)  # records the merged adapter, if any
            return Trainable(leaf, clips_by_name.get(name, {}), input_clips, recipe)

        return jax.tree.map_with_path(attach, params, is_leaf=is_weight)

    def _find_input_clips(self, name: str, recipe: Recipe, clips: Clips) -> dict[str, Any]:
        """Returns the thresholds of the activation that the weight `name` multiplies; {} if none.

        Their key depends on the call that calibrated them. The weight "a.b.weight" has the site
        "input" in a call that uses it alone, but "a.b/input" if others would share that site.
        """
        for site in (recipe.site, activations.own_site(name), self.sites(name)):
            if site_clips := clips.get(site):
                return site_clips
        return {}

    def _trace(
        self, params: Any, clips: Clips | None, inputs: Any, keywords: Any, *, is_init: bool = False
    ) -> Traced:
        """Traces a call, and records in the plan how that call quantizes each weight.

        `clips` are None for `init`, which has yet to calibrate them.
        """
        plan = self.plan
        plan.note_call(_arrays_by_path(params))
        seen_calls.note_variables(params)
        traced = Traced(self.function, params, inputs, keywords, plan, clips, gathers_shards=True)
        # `init` often sees full weights, and training sees shards. So while only `init` has run,
        # the decisions are provisional, and a later call may overrule them.
        is_provisional = is_init and (plan.is_provisional or not plan.has_decisions)
        self._record_decisions(traced, params)
        plan.is_provisional = is_provisional
        self._has_clips |= bool(clips)
        return traced

    def _record_decisions(self, traced: Traced, params: Any) -> None:
        """Adds a traced call's decisions to the plan, and reports weights that stay in float."""
        plan = self.plan
        if not has_weights(params):
            plan.check(traced.types)  # Raises if the policy's rules do not fit the parameters.
        for name, parameter in traced.types.items():
            # A matrix that is too small to quantize may be the shard of a large one.
            plan.note_small(name, parameter)
        is_first_call = bool(traced.decisions) and not plan.has_decisions
        if is_first_call:
            traced.warn_of_closure()  # Weights that the function closes over stay in float.
        # Under the rules of older releases, the latest call decides, and not the first.
        plan.record(traced.decisions, replaces=not self.edition.keeps_first_decision)
        if is_first_call:
            # Log weights whose matmuls a barrier or a concatenation hides. `survey` finds the uses
            # of each weight by abstract evaluation, which is too slow for every call.
            paths = {name: name for name in traced.types}  # The trace names weights by their paths.
            plan.log_hidden_uses(traced.survey, paths)

    def _call_eagerly(self, params: Any, inputs: Any, keywords: Any) -> Any:
        """Runs a function that cannot be traced, because its Python code reads array values."""
        quantized = {name: x for name, x in named_leaves(params, is_weight) if is_weight(x)}
        if not quantized:
            self.plan.check(_arrays_by_path(params))
        # This is a real call, so the decisions are no longer those of `init` alone.
        self.plan.is_provisional = False

        def call_function(_: Any, stand_ins: Mapping[str, Any]) -> Any:
            """Calls the function with the arrays that `run_call` supplies for the weights."""
            substituted = jax.tree.map_with_path(
                lambda path, leaf: stand_ins.get(join(path), leaf), params, is_leaf=is_weight
            )
            return self.function(substituted, *inputs, **keywords)

        weights = quantized | self._find_parameters(params)
        from ._tracing.call import run_call  # late: a call that is traced whole needs none of it

        return run_call(weights, (inputs, keywords), call_function)

    def _find_parameters(self, params: Any) -> dict[str, Parameter]:
        """Returns, by path, the float weights that the policy selects for quantization."""
        selected = {
            name: x for name, x in _arrays_by_path(params).items() if self.plan.covers(name, x)
        }
        return {name: Parameter(x, self.plan, name, {}) for name, x in selected.items()}


def _arrays_by_path(params: Any) -> dict[str, Any]:
    return {name: leaf for name, leaf in named_leaves(params, is_weight) if is_array(leaf)}
