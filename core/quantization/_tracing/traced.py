"""One traced call of a model, with the decision of how to quantize each of its weights."""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer
from jax.interpreters import partial_eval

from ...jax_tools import current_trace
from ...kernels.matmul.layout import PackedCodes
from ..policy import is_quantized, weight_paths
from ..quantizer import Params, Quantizer
from . import (
    activations,
    all_gathers,
    candidates,
    closures,
    lora_packed,
    recipes,
    routers,
    sharding,
    weights,
)
from .activations import Site
from .arguments import is_array, is_key, split_static
from .effects import Effects
from .float_weights import FloatWeight
from .lora import Adapters, list_factors
from .plan import Decisions, Plan, find_matrices
from .products import Use
from .program import Program
from .stored import Stored, attach_clips, input_clips, is_stored
from .survey import Survey
from .trainable import Recipe, is_trainable

Clips = dict[str, Any]

NEEDS_VALUES = (
    jax.errors.ConcretizationTypeError,
    jax.errors.TracerArrayConversionError,
    jax.errors.TracerIntegerConversionError,
    jax.errors.NonConcreteBooleanIndexError,
    IndexError,  # of a slice whose end is traced
)
"""What tracing raises for a function whose Python depends on the values of arrays."""


def is_weight(node: Any) -> bool:
    """Returns whether a node of a tree stands for one quantized parameter, for ``is_leaf``."""
    return is_stored(node) or is_trainable(node) or is_quantized(node)


def has_weights(tree: Any) -> bool:
    """Returns whether any parameter of a tree is quantized."""
    return any(map(is_weight, jax.tree.leaves(tree, is_weight)))


def as_stored(node: Any) -> Any:
    """Returns a quantized parameter of any kind as a `Stored` weight; an array as it is."""
    if is_trainable(node):
        return node.round()
    packed = node.codes.codes if is_stored(node) else None
    if isinstance(packed, PackedCodes) and packed.lines.dtype != "uint8":
        raise TypeError(
            f"packed weights must keep the dtype uint8, but were cast to {packed.lines.dtype}. To "
            "change dtypes, cast the model before calling `pack_model`."
        )
    # A bare `Quantized` tensor gets the layout of plain matrices [..., in, out].
    return weights.of_codes(node) if is_quantized(node) else node


class Traced:
    """One call of ``function(params, *inputs, **keywords)``, under a plan.

    Only arrays are traced; flags, names and other objects reach the function as they are. Weights
    that are quantized already need no policy. What the function writes into its inputs takes
    effect in `apply` alone. The plan is only read: it is for the caller to record `decisions`.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        params: Any,
        inputs: Sequence[Any],
        keywords: Mapping[str, Any],
        plan: Plan | None = None,
        clips: Clips | None = None,
        *,
        gathers_shards: bool = False,
    ):
        """Traces the call, and decides how each weight that the policy selects is quantized.

        With `gathers_shards`, a parameter that the function all-gathers is quantized as a whole.
        """
        self._plan = plan = plan or Plan()
        self._edition = plan.edition
        self._trace_call(function, params, (inputs, dict(keywords)))
        stored = {name: leaf for name, leaf in self._leaves.items() if is_stored(leaf)}
        # Raises if a packed weight has a merged LoRA adapter that the call does not use as trained.
        lora_packed.check_call(self._program.jaxpr, self._program.names, self._leaves)

        # Find the float parameters that the policy selects, and whose shapes suit their quantizers.
        quantizers = weight_paths(plan.policy, dict.fromkeys(self._leaves, 0))
        selected = {name: quantizer for name, quantizer in quantizers.items() if name not in stored}
        if gathers_shards and plan.edition.follows_all_gather:
            self._find_shards([*selected])
        specs = self._program.specs
        self.types = {
            name: jax.ShapeDtypeStruct(all_gathers.whole_shape(x.shape, specs.get(name)), x.dtype)
            for name, x in self._leaves.items()
            if name not in stored
        }
        """The shapes and dtypes of the float parameters; the full shape, if all-gathered."""
        eligible = [
            name for name in selected if recipes.may_round(selected[name], self.types[name])
        ]
        self._watched = [*stored, *eligible]

        if not stored:
            self._detect_lora(eligible)
        self.adapters = {} if stored else self._find_adapters()
        """If the plan merges them, the LoRA adapters of all weights, quantized or not."""

        # Only quantized weights have sites, so those that stay in float must be known first.
        float_reasons = self._decide_floats(eligible, has_stored=bool(stored))
        if selected and len(float_reasons) == len(eligible) and not stored:
            explanations = [f" {name} is {reason}." for name, reason in float_reasons.items()]
            raise ValueError(recipes.NOTHING_TO_ROUND + "".join(explanations[:1]))
        to_quantize = [name for name in eligible if name not in float_reasons]
        names = [name for name in self._leaves if name in to_quantize or name in stored]
        self._sites = activations.find_sites(plan.policy, plan.sites, names, stored, clips or {})

        self._layouts: dict[str, Any] = {name: leaf.layout for name, leaf in stored.items()}
        for name, leaf in stored.items():
            if leaf.layout is None:  # files of the first format have none
                self._leaves[name] = weights.with_layout(leaf, self.survey.uses.get(name, ()))
                self._layouts[name] = self._leaves[name].layout

        # Choose the recipes with their final sites.
        chosen = {name: self._choose(name, self._sites[name]) for name in to_quantize}
        recipes.refuse_missed(plan.policy, chosen)
        self.recipes = {
            name: plan.as_applied(name, x) for name, x in chosen.items() if isinstance(x, Recipe)
        }
        self._layouts |= {name: recipe.layout for name, recipe in self.recipes.items()}
        if plan.lora is not None and self.adapters:
            paths = {name: name for name in self.types}  # the names are the model's paths already
            merged = plan.lora.record(self.adapters, self.recipes, paths)
            self._program = dataclasses.replace(self._program, adapters=merged)
        self.decisions: Decisions = {
            (name, self.types[name].shape): decision
            for name, decision in (float_reasons | chosen).items()
            if decision != candidates.UNUSED
        }
        """For the weights that this call uses, or that the plan knew."""

    def _trace_call(self, function: Callable[..., Any], params: Any, arguments: Any) -> None:
        """Traces the call to `_program`, and keeps its parameters and inputs for evaluating that.

        `arguments` is the pair of positional and keyword arguments after `params`. The function may
        change them, as an NNX module updates its state. `_effects` records and undoes such changes,
        so that `apply` can replay them with real values.
        """
        # Set the static leaves aside; `_complete_params` puts them back.
        params, self._complete_params = split_static(params, is_weight)
        self._effects = effects = Effects(arguments)
        self._input_ids = {*map(id, jax.tree.leaves(arguments))}
        # The function closes over those arrays that are tracers already.
        self._inputs = [
            x for x in jax.tree.leaves(arguments) if is_array(x) and not isinstance(x, Tracer)
        ]

        def call_with_arrays(params: Any, *arrays: Any) -> Any:
            """Calls the function on traced inputs; returns the tracers it returned or stored."""
            tracer_by_id = dict(zip(map(id, self._inputs), arrays, strict=True))
            inputs, keywords = effects.replace_leaves(
                arguments, lambda leaf: tracer_by_id.get(id(leaf), leaf)
            )
            return effects.capture(
                lambda: function(self._complete_params(params), *inputs, **keywords)
            )

        leaves, self._tree = jax.tree.flatten(params, is_weight)
        leaves = [*map(as_stored, leaves)]
        try:
            with jax.check_tracer_leaks(False):  # `effects` keeps tracers until they have values
                self._program = Program.of(
                    call_with_arrays, self._tree.unflatten(leaves), self._inputs
                )
        finally:
            effects.undo()
        self._leaves: dict[str, Any] = dict(zip(self._program.names, leaves, strict=True))

    def _detect_lora(self, eligible: Sequence[str]) -> None:
        """Lets the plan turn on LoRA merging if the jaxpr seems to have an adapter.

        That happens only while one of the `eligible` weights has no decision yet.
        """
        plan = self._plan
        has_undecided = any(plan.find(name, self.types[name].shape) is None for name in eligible)
        if plan.lora is None or not has_undecided:
            return
        matrices = find_matrices(self.types)
        by_position = {
            position: name for position, name in enumerate(self._program.names) if name in matrices
        }
        plan.lora.notice(self._program.jaxpr, by_position)

    def _decide_floats(self, eligible: Sequence[str], *, has_stored: bool) -> dict[str, str]:
        """Returns the reason for each of the `eligible` weights that stays in float.

        It also sets `_follows_plan`, whether the decisions of earlier calls bind this one. In old
        editions they do not, unless this call would quantize nothing by itself, as with a weight
        penalty that has no matmul. `has_stored` means that some weight is quantized already.
        """
        lora_factors = list_factors(self.adapters)
        may_stay_float = [
            name
            for name in eligible
            if name in lora_factors or not recipes.is_required(self._plan.policy, name)
        ]
        self._follows_plan = self._plan.edition.keeps_first_decision
        float_reasons = self._find_float_reasons(may_stay_float)
        quantizes_nothing = len(float_reasons) == len(eligible) and not has_stored
        if quantizes_nothing and not self._follows_plan:
            self._follows_plan = True
            float_reasons = self._find_float_reasons(may_stay_float)
        return float_reasons

    def warn_of_closure(self) -> None:
        """Warns if the function closes over many weights, besides those that are its parameters."""
        num_weights = sum(map(math.prod, find_matrices(self._leaves).values()))
        closures.warn_of_matrices(self._program, num_weights)

    def list_closed_over_shapes(self) -> list[tuple[int, ...]]:
        """Lists the shapes of the float JAX arrays that are neither parameters nor inputs."""
        constants = self._program.jaxpr.consts
        arrays = [x for x in constants if isinstance(x, jax.Array) and id(x) not in self._input_ids]
        return [x.shape for x in arrays if jnp.issubdtype(x.dtype, jnp.floating)]

    def list_other_vectors(self) -> list[Any]:
        """Lists the vectors among the inputs and in the closure, such as batch statistics."""
        constants = self._program.jaxpr.consts
        return [x for x in (*constants, *self._inputs) if jnp.ndim(x) == 1 and not is_key(x)]

    def list_read_shapes(self) -> list[tuple[int, ...]]:
        """Lists the shapes of the inputs and constants on which the function's results depend."""
        jaxpr = self._program.jaxpr
        needed, _ = partial_eval.dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars), instantiate=True)
        read = {id(x) for equation in needed.eqns for x in equation.invars}
        # The jaxpr's first arguments are the parameters, which are left out.
        others = [*jaxpr.constvars, *jaxpr.invars[len(self._program.names) :]]
        return [getattr(x.aval, "shape", ()) for x in others if id(x) in read]

    def calibrate(self) -> Clips:
        """Returns initial clipping thresholds of weights and activations, from this batch."""
        clips = {}
        for name, recipe in self.recipes.items():
            with _prefix_errors(name):
                full_weight = sharding.replicate(self._gather_full(name))
                matrices = weights.matrices_of(full_weight, recipe.layout, recipe.quantizer)
                if weight_clips := recipe.quantizer.init(matrices):
                    clips[name] = weight_clips
        # The activations are calibrated with quantized weights, which are computed on demand.
        quantized_params = functools.cache(lambda: [*self._quantize_params(clips).values()])
        may_clip = any(not recipe.quantizer.chooses_weights for recipe in self.recipes.values())
        if may_clip:
            quantized_params()  # only for its warning, if clipping removes much of a weight

        def run(**options: Any) -> Any:
            return self._program.run(quantized_params(), self._inputs, **options)

        return clips | activations.calibrate(run, self._sites, self._layouts, self.survey.uses)

    def apply(self, clips: Clips, *, native_attention: bool = True) -> Any:
        """Evaluates the traced call with quantized matmuls, and applies its side effects."""
        clips = clips or {}
        leaves = self._quantize_params(clips)
        for name, site in self._sites.items():
            # Clips that a weight carries take precedence over those of the caller, which are under
            # the name of the weight's own site, or of a site that it shares with other weights.
            site_clips = input_clips(leaves[name]) or clips.get(site.name) or clips.get(site.shared)
            leaves[name] = attach_clips(leaves[name], site_clips or {})

        def rounding(use: Use, weight: Stored) -> tuple[Quantizer | None, Params]:
            """Returns the input quantizer and its clipping thresholds for one matmul."""
            site = self._sites[use.name]
            # `clips_of` checks the thresholds, and selects this use's layer if they are stacked.
            clips_by_site = {site.name: input_clips(weight)}
            return site.quantizer, activations.clips_of(site, clips_by_site, weight.layout, use)

        # Given the float weights, the reader quantizes each layer inside the scan or checkpoint
        # that uses it, which saves memory. That pays only when compiled, since the compiler drops
        # the unused quantization of the whole weight above. Weights with clips are not sliced.
        float_weights = {}
        if not current_trace.is_eager():
            for name in self.recipes:
                if not clips.get(name) and not input_clips(leaves[name]):
                    float_weights[name] = self._float_weight(name)
        outputs, _ = self._program.run(
            [*leaves.values()],
            self._inputs,
            rounding=rounding,
            native_attention=native_attention,
            float_weights=float_weights,
        )
        # The program's outputs are the values of the tracers that the function returned or stored.
        pairs = zip(self._effects.tracers, outputs, strict=True)
        value_getters = {id(tracer): lambda value=value: value for tracer, value in pairs}
        return self._effects.commit(value_getters)

    def deploy(self, clips: Clips) -> Any:
        """Returns the parameter tree for inference, with its weights quantized and packed.

        A LoRA adapter is merged into its weight, W + s A B. Its B is then set to zero, so that the
        unchanged model does not add the adapter a second time.
        """
        adapters = self._program.adapters
        packed = {}
        for name, recipe in self.recipes.items():
            packed[name] = merged = self._float_weight(name).merge()
            if settled := recipe.merging(name, adapters).settle(merged):
                packed[name] = weights.for_inference(self._round(name, settled, clips), name)
        zeroed_factors = {
            adapter.up: jnp.zeros_like(self._leaves[adapter.up]) for adapter in adapters.values()
        }
        return self._replace(packed | zeroed_factors)

    @functools.cached_property
    def survey(self) -> Survey:
        """How the function uses the weights that are or may be quantized."""
        program = dataclasses.replace(self._program, adapters=self.adapters)
        leaves = [*self._leaves.values()]
        survey = program.survey(leaves, self._inputs, self._watched, self._edition)
        if self._plan.policy.weights:
            survey.routers.update(routers.find_routers(program.jaxpr, program.names, self._edition))
        return survey

    def _choose(self, name: str, site: Site) -> Recipe | str:
        """Returns a weight's recipe, or its reason to stay in float.

        The plan's decision from an earlier call takes precedence, except in old editions. Without
        one, the uses in this call decide.
        """
        policy, shape = self._plan.policy, self.types[name].shape
        quantizer = policy.weight(name)
        assert quantizer is not None
        earlier = self._plan.find(name, shape)
        if not isinstance(earlier, Recipe | str) or not self._follows_plan:
            survey, constants = self.survey, self._plan.constants
            proposal = recipes.choose(
                name, shape, quantizer, site, survey, constants, is_named=policy.names(name)
            )
            # A weight that this call does not multiply keeps the recipe of a call that did.
            lacks_matmul = isinstance(proposal, str) and not quantizer.chooses_weights
            keeps_earlier_recipe = lacks_matmul and isinstance(earlier, Recipe)
            if not keeps_earlier_recipe:
                return proposal
        if isinstance(earlier, str):
            return earlier
        assert isinstance(earlier, Recipe)
        # Which weights share a site, and so its name, depends on the call.
        return dataclasses.replace(earlier, site=site.name)

    def _find_float_reasons(self, names: Sequence[str]) -> dict[str, str]:
        """Returns the reason for each of the named weights that stays in float."""
        choices = {}
        for name in names:
            input_quantizer = activations.find_quantizer(self._plan.policy, self._plan.sites, name)
            # The real sites are not known yet, but only a site's quantizer affects the reason.
            provisional_site = Site(name, input_quantizer, name)
            choices[name] = self._choose(name, provisional_site)
        return {name: choice for name, choice in choices.items() if isinstance(choice, str)}

    def _find_shards(self, names: Sequence[str]) -> None:
        """Finds which of the named parameters are shards of larger weights, and sets their specs.

        With FSDP inside `shard_map`, a parameter is one device's shard, which the model all-gathers
        before its matmul. The full weight is the one to quantize. A weight may be gathered over
        several mesh axes, and each pass reveals one more gather, so this repeats until none is new.
        """
        # The gathered mesh axes of a `shard_map` around this call. Without any, no parameter is a
        # shard.
        outer_axes = all_gathers.list_outer_axes(self._program.jaxpr)
        shapes = find_matrices({name: self._leaves[name] for name in names})
        leaves = [*self._leaves.values()]
        while outer_axes:
            survey = self._program.survey(leaves, self._inputs, shapes, self._edition)
            specs = all_gathers.find_specs(survey.gathers, shapes, outer_axes, self._program.specs)
            if specs == self._program.specs:
                return
            self._program = dataclasses.replace(self._program, specs=specs)

    def _find_adapters(self) -> Adapters:
        """Returns this call's LoRA adapters by base weight; none unless the plan merges them.

        It evaluates the jaxpr abstractly while tracking all float matrices, which reveals the
        adapters by what they compute. Adapter-like branches that this search misses are reported.
        """
        if self._plan.lora is None or not self._plan.lora.merges:
            return {}
        matrix_shapes = find_matrices(self.types)
        survey = self._program.survey(
            [*self._leaves.values()], self._inputs, matrix_shapes, self._edition
        )
        # The program is the whole model, so the survey's keys are the model's paths already.
        paths = {name: name for name in matrix_shapes}
        adapters = self._plan.lora.find(survey, matrix_shapes, paths)
        self._plan.lora.warn_if_missed(self._program.jaxpr, self._program.names, adapters, paths)
        return adapters

    def _float_weight(self, name: str) -> FloatWeight:
        """Returns a full float weight with its recipe and its LoRA update, if it has one."""
        adapter, update = self._program.adapters.get(name), None
        if adapter is not None:
            update = adapter.make_update(
                self._gather_full(adapter.down), self._gather_full(adapter.up)
            )
        return FloatWeight(self._gather_full(name), update, self.recipes[name])

    def _gather_full(self, name: str) -> Any:
        """Returns the full parameter, all-gathered if this device holds only a shard."""
        return all_gathers.gather(self._leaves[name], self._program.specs.get(name))

    def _replace(self, replaced: Mapping[str, Any]) -> Any:
        """Rebuilds the parameter pytree, with the leaves of some names replaced."""
        return self._complete_params(self._tree.unflatten({**self._leaves, **replaced}.values()))

    def _quantize_params(self, clips: Clips) -> dict[str, Any]:
        """Returns all parameters by name, with the selected weights quantized for training."""
        return self._leaves | {
            name: self._float_weight(name).for_training(self._round(name, recipe, clips))
            for name, recipe in self.recipes.items()
        }

    def _round(self, name: str, recipe: Recipe, clips: Clips) -> Stored:
        """Quantizes one weight, with its adapter merged."""
        merged_weight = self._float_weight(name).merge()
        with _prefix_errors(name):
            stored = recipe.round(merged_weight, clips.get(name, {}))
        # Warn if clipping has removed much of the weight; a rotated one is in another basis.
        if stored.smoothing is None:
            weights.warn_of_ruin(stored, merged_weight, name)
        return stored


@contextlib.contextmanager
def _prefix_errors(name: str) -> Iterator[None]:
    """Prefixes a quantizer's ValueError with the name of the weight."""
    try:
        yield
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from error
