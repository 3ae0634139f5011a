"""One traced call of a model, with the decision of how to quantize each of its weights.

Terms:

    reader    `Reader`, the jaxpr interpreter that tracks each weight from its parameter to its uses
    program   a function traced to a jaxpr, whose first arguments are the named parameters
    policy    the user's rules, which assign quantizers to weights and activations by path
    plan      a policy, with the decision made so far for each weight: a recipe, or a string with
              the reason to stay in float
    recipe    how one weight is quantized: its quantizer, its layout and its input quantizer
    stored    a quantized weight with its metadata, as a `Stored`
    layout    the arrangement of a parameter as a stack of matrices; `Layout.matrices` is their
              shape ``[..., in, out]``
    use       one place where a jaxpr reads a weight; `Use.axes` is set only for a matmul or
              convolution, and names its stack, input and output axes
    survey    the record, from an abstract evaluation of a jaxpr, of how it uses each parameter
    edition   the quantization rules of one release, which models trained under it keep
    site      the named place where a weight's input is quantized, such as "dense/input"
    clips     clipping thresholds, which calibration sets and training may learn
    rotation  a blockwise Hadamard transform of the input axis before quantization, which spreads
              outliers
    adapter   a LoRA update s A B of a base weight W; its factors are A (`down`) and B (`up`), and
              merging replaces W by W + s A B
    chooses   `chooses_weights` marks a quantizer that skips all but large matrices and embedding
              tables, and learns no clipping thresholds
    round     to quantize
"""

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

from ...jax_tools.jaxprs import open_jaxpr
from ..native.packed_codes import PackedCodes
from ..policy import is_quantized, weight_paths
from ..quantizer import Params, Quantizer
from . import (
    activations,
    all_gathers,
    candidates,
    closures,
    eager,
    lora_packed,
    recipes,
    routers,
    sharding,
    weights,
)
from .activations import Site
from .arguments import is_array, split_static
from .effects import Effects
from .layer_slices import FloatWeight
from .lora import Adapters, list_factors
from .plan import Decisions, Plan, find_matrices
from .products import Use
from .program import Program
from .reader import is_stored
from .stored import Stored, attach_clips, input_clips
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
        # Set the static leaves aside; `_complete_params` puts them back.
        params, self._complete_params = split_static(params, is_weight)
        arguments = inputs, dict(keywords)
        self._effects = effects = Effects(arguments)
        self._input_ids = {*map(id, jax.tree.leaves(arguments))}
        # The function closes over those arrays that are tracers already.
        self._inputs = [
            x for x in jax.tree.leaves(arguments) if is_array(x) and not isinstance(x, Tracer)
        ]

        def call_with_arrays(params: Any, *arrays: Any) -> Any:
            """Calls the function on traced inputs; returns the tracers it returned or stored."""
            traced = dict(zip(map(id, self._inputs), arrays, strict=True))
            inputs, keywords = effects.replace_leaves(arguments, lambda x: traced.get(id(x), x))
            return effects.capture(
                lambda: function(self._complete_params(params), *inputs, **keywords)
            )

        leaves, self._tree = jax.tree.flatten(params, is_weight)
        leaves = [*map(as_stored, leaves)]
        try:
            with jax.check_tracer_leaks(False):  # `effects` keeps them until they have values
                # The program's outputs are all tracers that the function returns or stores.
                self._program = Program.of(
                    call_with_arrays, self._tree.unflatten(leaves), self._inputs
                )
        finally:
            effects.undo()
        self._leaves: dict[str, Any] = dict(zip(self._program.names, leaves, strict=True))
        stored = {name: leaf for name, leaf in self._leaves.items() if is_stored(leaf)}
        # Raises if a packed weight has a merged LoRA adapter that this call does not apply as
        # trained.
        lora_packed.check_call(self._program.jaxpr, self._program.names, self._leaves)
        # The weights that the policy selects, except those that are quantized already.
        selected = weight_paths(plan.policy, dict.fromkeys(self._leaves, 0))
        selected = {name: quantizer for name, quantizer in selected.items() if name not in stored}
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
        # While some weight is undecided, a jaxpr that seems to have a LoRA adapter turns merging
        # on.
        is_deciding = any(plan.find(name, self.types[name].shape) is None for name in eligible)
        if plan.lora is not None and is_deciding and not stored:
            names, shapes = self._program.names, find_matrices(self.types)
            matrices = {place: name for place, name in enumerate(names) if name in shapes}
            plan.lora.notice(self._program.jaxpr, matrices)
        self.adapters = {} if stored else self._find_adapters()
        """If the plan merges them, the LoRA adapters of all weights, quantized or not."""
        factors = list_factors(self.adapters)

        # Only quantized weights have sites, so those that stay in float must be known first.
        may_stay_float = [
            x for x in eligible if x in factors or not recipes.is_required(plan.policy, x)
        ]
        # Under the rules of earlier releases, each call decides for itself, unless it quantizes
        # nothing.
        self._follows_plan = plan.edition.keeps_first_decision
        float_reasons = self._find_float_reasons(may_stay_float)
        if len(float_reasons) == len(eligible) and not stored and not self._follows_plan:
            self._follows_plan = True  # for a call that multiplies no weight, such as a penalty
            float_reasons = self._find_float_reasons(may_stay_float)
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
        # Choose the recipes with their final sites. Weights with structural zeros get no rotation.
        chosen = {name: self._choose(name, self._sites[name]) for name in to_quantize}
        recipes.refuse_missed(plan.policy, chosen)
        self.recipes = {
            name: plan.keep_zeros(name, x) for name, x in chosen.items() if isinstance(x, Recipe)
        }
        self._layouts |= {name: recipe.layout for name, recipe in self.recipes.items()}
        if plan.lora is not None and self.adapters:
            merged = plan.lora.record(self.adapters, self.recipes, {x: x for x in self.types})
            self._program = dataclasses.replace(self._program, adapters=merged)
        self.decisions: Decisions = {
            (name, self.types[name].shape): decision
            for name, decision in (float_reasons | chosen).items()
            if decision != candidates.UNUSED
        }
        """For the weights that this call uses, or that the plan knew."""

    def warn_of_closure(self) -> None:
        """Warns if the function closes over many weights, besides those that are its parameters."""
        num_weights = sum(map(math.prod, find_matrices(self._leaves).values()))
        closures.warn_of_matrices(self._program, num_weights)

    def list_closed_over_shapes(self) -> list[tuple[int, ...]]:
        """Lists the shapes of the float JAX arrays that are neither parameters nor inputs."""
        _, constants = open_jaxpr(self._program.jaxpr)
        arrays = [x for x in constants if isinstance(x, jax.Array) and id(x) not in self._input_ids]
        return [x.shape for x in arrays if jnp.issubdtype(x.dtype, jnp.floating)]

    def list_read_shapes(self) -> list[tuple[int, ...]]:
        """Lists the shapes of the inputs and constants on which the function's results depend."""
        jaxpr, _ = open_jaxpr(self._program.jaxpr)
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
        # The parameters with quantized weights, computed only if needed. The activations are
        # calibrated on these. Quantizers that choose their weights have no thresholds to warn of.
        quantized_params = functools.cache(lambda: [*self._quantize_params(clips).values()])
        if not all(recipe.quantizer.chooses_weights for recipe in self.recipes.values()):
            quantized_params()  # warns if clipping removes much of a weight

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

        # From these floats, the reader quantizes single layers inside scans and checkpoints. Only a
        # compiler can drop the quantization of the whole stacks that these layers replace.
        float_weights = {
            name: self._float_weight(name)
            for name in (() if eager.is_eager() else self.recipes)
            if not clips.get(name) and not input_clips(leaves[name])
        }
        outputs, _ = self._program.run(
            [*leaves.values()],
            self._inputs,
            rounding=rounding,
            native_attention=native_attention,
            float_weights=float_weights,
        )
        # The program's outputs are the values of the tracers that the function returned or stored.
        pairs = zip(self._effects.tracers, outputs, strict=True)
        return self._effects.commit({id(tracer): lambda x=x: x for tracer, x in pairs})

    def deploy(self, clips: Clips) -> Any:
        """Returns the parameters with packed weights; the B of each merged LoRA adapter is zero."""
        adapters = self._program.adapters
        quantized = {
            name: self._round(name, recipe.merging(name, adapters), clips)
            for name, recipe in self.recipes.items()
        }
        packed = {name: weights.for_inference(x, name) for name, x in quantized.items()}
        up_factors = (adapter.up for adapter in adapters.values())
        return self._replace(
            packed | {name: jnp.zeros_like(self._leaves[name]) for name in up_factors}
        )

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

        An earlier decision of the plan takes precedence; otherwise the uses in this call decide.
        """
        shape, quantizer = self.types[name].shape, self._plan.policy.weight(name)
        assert quantizer is not None
        # A `Recipe`, a string with the reason to stay in float, or None if no call has decided.
        decision = self._plan.find(name, shape)
        if not isinstance(decision, Recipe | str) or not self._follows_plan:
            evidence, is_named = (self.survey, self._plan.constants), self._plan.policy.names(name)
            proposal = recipes.choose(name, shape, quantizer, site, *evidence, is_named=is_named)
            # A weight that the policy requires need not be multiplied in every call.
            lacks_matmul = isinstance(proposal, str) and not quantizer.chooses_weights
            if not (lacks_matmul and isinstance(decision, Recipe)):
                return proposal
        if isinstance(decision, str):
            return decision
        # Which weights share a site, and so its name, depends on the call.
        return dataclasses.replace(decision, site=site.name)

    def _find_float_reasons(self, names: Sequence[str]) -> dict[str, str]:
        """Returns the reason for each of the named weights that stays in float."""
        choices = {}
        for name in names:
            input_quantizer = activations.find_quantizer(self._plan.policy, self._plan.sites, name)
            # Only the site's quantizer affects the reason, so the weight's name stands in for its
            # names.
            choices[name] = self._choose(name, Site(name, input_quantizer, name))
        return {name: choice for name, choice in choices.items() if isinstance(choice, str)}

    def _find_shards(self, names: Sequence[str]) -> None:
        """Infers the partition specs of sharded parameters from their `all_gather`s.

        Each pass reveals one more gather of a weight, so this repeats until nothing changes.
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
