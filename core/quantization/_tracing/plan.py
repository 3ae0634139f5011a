"""Records how each weight of a model is quantized, by its path.

A plan belongs to the model, so that the parameters stay plain arrays. Which axes of a weight are
inputs shows only in a call. So the first call that uses a weight decides, and all later calls and
`pack_model` keep to that. If it saw only a shard, the full weight is quantized as its shards were.
The shards of training overrule those of earlier calls, such as an evaluation on one device.

A model's kind is a value, such as the module class, that is equal for models with the same code.
Such models share their decisions through a process-wide registry.
"""

import dataclasses
import types
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.interpreters import ad

from ...guards import user_warnings
from ...replicas import jit_arguments
from ...replicas.chain_order import callers
from ..formats._stepped import Stepped
from ..policy import Policy, site_of, weight_paths
from ..quantizer import Params
from ..tensor import FLOAT
from . import (
    activations,
    candidates,
    constants,
    lora,
    recipes,
    weights,
)
from .activations import Site
from .editions import CURRENT_EDITION, Edition
from .layouts import Layout
from .lora import Adapter
from .lora_plan import LoraPlan, choose_for_saving, plan_merging
from .objects import Opaque
from .survey import Survey
from .trainable import Grid, Recipe, Trainable

if TYPE_CHECKING:
    from .tensor_parallelism import Shard

Shape = tuple[int, ...]
Decision = Recipe | Grid | str  # a string is the reason for staying in float
Decisions = dict[tuple[str, Shape], Decision]

CLIP_PREFIXES = "weight_", "input_"
_SMALL_SHARDS = f"split into shards {candidates.SMALL}"
_REMEDY = (
    "Call this model or its `init` once before packing it; a call under `jax.eval_shape` is enough."
)


class _Model(NamedTuple):
    """The key under which equivalent models share their decisions; see `_DECISIONS_BY_MODEL`."""

    kind: Any
    matrices: frozenset[tuple[str, Shape]]
    edition: Edition
    lora: bool | None  # the argument of `quantize`


# What the plans of this process have decided, by their models' kinds and matrices.
# Only `pack_model` follows it, for a model that has seen no call itself: Linen scripts build
# their module anew in each function, and `jax.jit` does not trace the second of two equal models.
_DECISIONS_BY_MODEL: dict[_Model, list[tuple[Policy, Decisions]]] = {}
_ADAPTED: dict[_Model, set[LoraPlan]] = {}  # the same for their LoRA adapters


class Plan(Opaque):
    """A quantization policy, with the decision that the calls so far have made for each weight.

    Plans of one policy and edition are equal whatever they have decided, since they are a static
    part of their models, which a call must not change.
    """

    lora: LoraPlan | None = None  # see `choose_lora`
    is_provisional = False  # only a function's `init` has decided, so a call on shards overrules it
    # For each statistic of an NNX module that a call has seen, whether any call has updated it.
    updates_statistic: Mapping[str, bool] = types.MappingProxyType({})
    # The arguments of each (module path, method), and fingerprints by module; see `seen_calls`.
    calls: Mapping[tuple[str, str], Any] = types.MappingProxyType({})
    statistics_before_training: Mapping[str, frozenset[bytes]] = types.MappingProxyType({})
    merged_factors: Collection[str] = ()  # of a packed model; see `lora_packed`
    _is_training = False  # whether the current call is being differentiated
    _has_trained = False  # whether any call so far was
    _unrotated: frozenset[str] = frozenset()  # weights with structural zeros; see `read_values`
    _array_ids: Mapping[str, int] = types.MappingProxyType({})  # the arrays that it read last
    _shards: Mapping[str, "Shard"] = types.MappingProxyType({})  # as mapped calls saw the weights
    _complex: Mapping[str, Shape] = types.MappingProxyType({})  # complex matrices matching a rule

    def __init__(
        self,
        policy: Policy = Policy(),  # noqa: B008, it is immutable
        sites: Callable[[str], str] = site_of,
        fixed: Decisions | None = None,
        edition: Edition = CURRENT_EDITION,
    ):
        """Starts with no decisions but `fixed`; `sites` maps a weight's path to its site's name."""
        self.policy, self.sites, self.edition = policy, sites, edition
        self.kind: Any = None  # equal for models that run the same code
        self.constants: dict[str, str] = {}  # see `find_constants`
        self.aliases: dict[str, str] = {}  # the first path of a shared weight, by its others
        self.added: set[str] = set()  # the weights with `is_added` that have been reported
        self._fixed = fixed or {}
        self._decisions: Decisions = dict(self._fixed)
        self._shapes: dict[str, Shape] = {}
        self._has_warned = False

    def __eq__(self, other: object) -> bool:
        """Compares the settings of two plans, and ignores what their calls have decided."""
        if not isinstance(other, Plan):
            return NotImplemented
        if self._lora_argument != other._lora_argument:
            return False
        mine = self.policy, self.sites, self._fixed, self.edition
        return self is other or mine == (other.policy, other.sites, other._fixed, other.edition)

    def __hash__(self) -> int:
        return hash(self.sites)  # rules may be lists

    def __repr__(self) -> str:
        return f"Plan({self.describe_bits()})"

    def describe_bits(self) -> str:
        """Returns the policy's widths of weights and activations, such as "W4A8" or "W4/8A32"."""
        if not self.policy.weights:
            return "as packed"

        def list_widths(rules: Any) -> str:
            widths = sorted({quantizer.bits for _, quantizer in rules if quantizer is not None})
            return "/".join(map(str, widths or [FLOAT]))

        return f"W{list_widths(self.policy.weights)}A{list_widths(self.policy.activations)}"

    @property
    def _model(self) -> _Model:
        """The key of this plan's model in `_DECISIONS_BY_MODEL` and `_ADAPTED`."""
        matrices = frozenset(self._shapes.items())
        return _Model(self.kind, matrices, self.edition, self._lora_argument)

    @property
    def _is_linen(self) -> bool:
        """Whether the model is a Linen module, whose kind is its class."""
        return isinstance(self.kind, type)

    def choose_lora(self, lora: bool | None) -> None:
        """Applies the argument `lora` of a public function; a new plan merges no adapters."""
        if lora is not None and not isinstance(lora, bool):
            raise TypeError(
                f"`lora` must be True or False, got {lora!r:.80}. This option does not add LoRA "
                "adapters; it merges the adapters that the model already has."
            )
        self.lora = plan_merging(self.policy, self.edition, lora=lora)

    @property
    def _lora_argument(self) -> bool | None:
        """The `lora` argument in effect: True (required), None (automatic) or False (off)."""
        if self.lora is None:
            return False
        return True if self.lora.is_required else None

    @property
    def merges_lora(self) -> bool:
        """Whether LoRA adapters are merged before quantization; by default, once one is seen."""
        return self.lora is not None and self.lora.merges

    def find_adapters(self) -> dict[str, Adapter]:
        """Returns the adapters that the model's calls have merged, by their base weights."""
        if self.lora is None:
            return {}
        others = [x for x in _ADAPTED.get(self._model, ()) if x.policy == self.policy]
        # If this model's own calls have shown no adapter, follow equal models with the same policy.
        return choose_for_saving([self.lora] if self.lora.seen else others)

    def merge_adapters(self, params: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the parameters that change when the model's adapters are merged, by path."""
        adapters = {name: x for name, x in self.find_adapters().items() if name in params}
        if self.lora is not None and (names := sorted(self.lora.switched_off & adapters.keys())):
            user_warnings.log(
                f"Some calls used {recipes.abridge(names)} without the LoRA adapter. The merged "
                "weights serve only calls with it, which is right if the others were those of a "
                "reference model. To save adapters that can be switched, pass `lora=False`."
            )
        return lora.merge(adapters, params)

    def log_hidden_uses(self, survey: Survey, paths: Mapping[str, str]) -> None:
        """Logs the weights whose matmuls an `optimization_barrier` or a concatenation hides.

        Call it after `record`, since only decided weights are considered. `paths` maps the names in
        `survey`, which may be those of a submodule, to paths in the model.
        """
        decisions = {name: x for (name, _), x in self._decisions.items()}
        decided_paths = {key: name for key, name in paths.items() if name in decisions}
        recipes.log_hidden_uses(survey, decided_paths, decisions)

    def check(self, params: Mapping[str, Any]) -> None:
        """Raises if the policy does not fit the parameters; only the first call checks."""
        # `_shapes` is set at the end of the first check.
        if self._shapes:
            return
        # By the path of each selected parameter; this raises for a rule that matches none.
        quantizers = weight_paths(self.policy, dict.fromkeys(params, 0))
        eligible = [
            name for name in quantizers if recipes.may_round(quantizers[name], params[name])
        ]
        if quantizers and not eligible:
            raise ValueError(recipes.NOTHING_TO_ROUND)
        # Called only for its error, if an activation rule matches no site.
        activations.find_sites(self.policy, self.sites, eligible, {}, {})
        # A quantizer that chooses its own weights skips complex ones; for any other, raise.
        complex_names = [name for name in quantizers if jnp.iscomplexobj(params[name])]
        if named := [name for name in complex_names if not quantizers[name].chooses_weights]:
            raise ValueError(
                f"`policy` can quantize only real-valued weights, but {recipes.abridge(named)} is "
                "complex. Exclude complex weights from the policy's rules."
            )
        self._complex = {
            name: params[name].shape for name in complex_names if params[name].ndim > 1
        }
        self._shapes = find_matrices(params)

    def find(self, name: str, shape: Shape) -> Decision | None:
        """Returns the decision for a weight, or the one derived from its shards; else None."""
        if (decision := self._decisions.get((name, shape))) is not None:
            return decision
        shard = self._shards.get(name)
        return shard.join(shape) if shard and shard.is_part_of(shape) else None

    def find_for_call(self, name: str, shape: Shape) -> Decision | None:
        """Like `find`, except that older editions ignore decisions that were made for shards."""
        if self.edition.joins_shards:
            return self.find(name, shape)
        return self._decisions.get((name, shape))

    @property
    def has_decisions(self) -> bool:
        """Whether any call has used a weight."""
        return bool(self._decisions)

    def covers(self, name: str, parameter: Any) -> bool:
        """Whether the policy selects a parameter for quantization, if its uses allow it."""
        is_fixed = (name, parameter.shape) in self._fixed
        return is_fixed or recipes.may_round(self.policy.weight(name), parameter)

    def tracks(self, name: str, parameter: Any) -> bool:
        """Whether a call must trace a parameter's uses: it is selected, or may be a LoRA factor."""
        may_be_factor = self.lora is not None and bool(find_matrices({name: parameter}))
        return may_be_factor or name in self.merged_factors or self.covers(name, parameter)

    def learns(self, name: str, clip: str) -> bool:
        """Whether the policy gives the weight `name` a learned clipping threshold named `clip`.

        `clip` is "weight_" or "input_", followed by the name of a parameter of the weight's or its
        input's quantizer, as in "input_clip_low".
        """
        weight_or_input, _, parameter_name = clip.partition("_")
        quantizer = self.policy.weight(name)
        # Only a quantized weight has quantized inputs.
        if quantizer is not None and weight_or_input == "input":
            quantizer = activations.find_quantizer(self.policy, self.sites, name)
        if quantizer is None:
            return False
        # Only the names of the parameters matter, so any matrix of whole blocks will do.
        size = max(quantizer.blocks.size, 1)
        dummy_matrix = jax.ShapeDtypeStruct((size, size), "float32")
        return parameter_name in jax.eval_shape(quantizer.init, dummy_matrix)

    def propose(self, name: str, shape: Shape, survey: Survey, key: str) -> Recipe | str:
        """Returns the recipe that a weight's uses call for, or the reason why it stays in float.

        Such a reason is a phrase for users, as `candidates.SMALL` is. `name` is the weight's path
        in the plan, and `key` that in the survey, which may be of a submodule.
        """
        quantizer = self.policy.weight(name)
        assert quantizer is not None
        input_quantizer = activations.find_quantizer(self.policy, self.sites, name)
        # The place where the weight's inputs are quantized: its name, quantizer and shared name.
        site = Site(self.sites(name), input_quantizer, self.sites(name))
        # Whether the weight's values look like a mask, a sinusoid or a sparse filter.
        buffer_kinds = {key: self.constants[name]} if name in self.constants else {}
        is_named = self.policy.names(name)
        return recipes.choose(key, shape, quantizer, site, survey, buffer_kinds, is_named=is_named)

    def record(self, decisions: Decisions, *, replaces: bool = False) -> None:
        """Stores the decisions for undecided weights, and warns once if many stay in float.

        `decisions` are by (path, shape). Earlier decisions stay, except that with `replaces`, new
        recipes overwrite them.
        """
        # Raises if a weight that the policy explicitly names would stay in float.
        recipes.refuse_missed(self.policy, {name: x for (name, _), x in decisions.items()})
        new = {key: decision for key, decision in decisions.items() if self.find(*key) is None}
        for (name, shape), decision in new.items():
            # Under `shard_map`, the full weight must follow its shard, unless its levels are fixed.
            if not isinstance(decision, Grid):
                self._note_shard(name, shape, decision)
        self._decisions = decisions | self._decisions
        if replaces:
            self._decisions |= {key: x for key, x in decisions.items() if isinstance(x, Recipe)}
        if self.kind is not None:  # a plain function has no kind, and shares no decisions
            self._publish()
        if not self._has_warned:
            by_name = {name: x for (name, _), x in self._decisions.items()}
            by_name |= dict.fromkeys(self._complex, candidates.COMPLEX)
            shapes = {**self._shapes, **self._complex}
            self._has_warned = recipes.warn_of_floats(self.policy, shapes, by_name)

    def for_packing(self, name: str, value: Any) -> Decision | None:
        """Returns the decision with which a full weight gets the quantized values of training."""
        decision, shard = self.find(name, value.shape), self._shards.get(name)
        decision = self.as_applied(name, decision)
        if shard is None or not shard.is_part_of(value.shape) or not isinstance(decision, Recipe):
            return decision
        trained = shard._replace(decision=self.as_applied(name, shard.decision))
        return trained.join_exactly(value, name) or decision

    def note_call(self, params: Mapping[str, Any]) -> None:
        """Records, before a call runs, whether it trains."""
        self._is_training = is_differentiating()
        # The first training call reads the values even if an earlier call has read the same arrays.
        self.read_values(params, again=self._is_training)
        if self._is_training:
            self.begin_training()

    def begin_training(self) -> None:
        """Marks the start of training; then only sharded training calls change a decision."""
        self._has_trained = True

    def read_values(self, params: Mapping[str, Any], *, again: bool) -> None:
        """Before training, notes which weights look like buffers, and so must be tested in calls.

        Under the rules of 0.12.0, it notes those with a pattern of zeros instead. Reading the
        values takes time, so the same array is read only once, unless `again`.
        """
        # Linen keeps buffers out of its parameters.
        finds_buffers = self.edition.tests_constants_in_each_call and not self._is_linen
        if self._has_trained or not (finds_buffers or self.edition.reads_zeros_once):
            return
        large = {
            name: x
            for name, x in params.items()
            if candidates.is_large(x) and recipes.selects_own_weights(self.policy.weight(name))
        }
        # Under JAX's transformations, `find_sources` gives the concrete arrays behind tracers.
        for name, source in jit_arguments.find_sources(large).items():
            # Each host has all values of a replicated array.
            is_replicated = isinstance(source, jax.Array) and source.is_fully_replicated
            array = source.addressable_data(0) if finds_buffers and is_replicated else source
            was_read = self._array_ids.get(name) == id(source)
            if not constants.is_at_hand(array) or (was_read and not again):
                continue
            self._array_ids = {**self._array_ids, name: id(source)}
            if finds_buffers:
                self.constants = self.constants | candidates.find_constants({name: array})
                continue
            from . import zeros  # late: only older editions read them here

            if zeros.has_structural_zeros(array):
                self._unrotated |= {name}
            else:
                self._unrotated -= {name}

    def as_applied[AnyDecision: Decision | None](
        self, name: str, decision: AnyDecision
    ) -> AnyDecision:
        """Adapts a weight's recorded decision to what `read_values` has found."""
        if not isinstance(decision, Recipe):
            return decision
        # Testing for a buffer doubles a weight's matmuls, and training turns no weight into one.
        if decision.float_kinds and self.constants.get(name) not in decision.float_kinds:
            return dataclasses.replace(decision, float_kinds=())
        if name in self._unrotated and isinstance(decision.quantizer, Stepped):
            return dataclasses.replace(decision, rotates=False)
        return decision

    def note_small(self, name: str, parameter: Any) -> None:
        """Records a matrix that is too small to quantize, as it may be a shard of a large one.

        If a call under `shard_map` leaves the shards in float, packing must leave the full weight
        in float too, however large it is.
        """
        is_too_small = self.policy.weight(name) is not None and not self.covers(name, parameter)
        is_noted = name in self._shards and self._shards[name].shape == parameter.shape
        if is_too_small and not is_noted and find_matrices({name: parameter}):
            self._note_shard(name, parameter.shape, _SMALL_SHARDS)

    def _note_shard(self, name: str, shape: Shape, decision: Recipe | str) -> None:
        """Records a decision made under `shard_map` or `pmap`, so that the full weight follows it.

        Earlier calls may have decided for the full weight, or for shards of another shape. A
        training call overrules them, and so does the first sharded call before training. Any other
        call leaves them in place, and warns if it quantizes differently.
        """
        mesh = jax.sharding.get_abstract_mesh()
        mesh_sizes = tuple(mesh.shape[axis] for axis in mesh.manual_axes)
        if not mesh_sizes:  # the call is not mapped over devices
            return
        from .tensor_parallelism import Shard

        shard = Shard(shape, decision, mesh_sizes)

        # The (path, shape) keys of the earlier decisions that this one may contradict.
        full_weight_keys = [
            (path, decided_shape)
            for path, decided_shape in self._decisions
            if path == name and shard.is_part_of(decided_shape)
        ]
        earlier_shard = self._shards.get(name)
        other_shard_keys = []
        if earlier_shard and shard.is_other_split(earlier_shard):
            other_shard_keys.append((name, earlier_shard.shape))

        is_first_decision = not earlier_shard and not full_weight_keys
        has_priority = self._is_training or (not earlier_shard and not self._has_trained)
        overrules = self.is_provisional or (has_priority and self.edition.follows_training_shards)
        if is_first_decision or overrules:
            self._forget([*full_weight_keys, *other_shard_keys])
            self._shards = {**self._shards, name: shard}
            return

        agrees = all(
            _agree(shard.join(full_shape), self._decisions[name, full_shape])
            for _, full_shape in full_weight_keys
        )
        if agrees and earlier_shard and other_shard_keys:
            agrees = shard.rounds_like(earlier_shard)
        if not agrees:
            user_warnings.warn(
                f"This call quantizes {name} differently from an earlier call, because its "
                "sharding has changed. `pack_model` uses the earlier quantization, so the saved "
                "model will not give this call's outputs. Shard the weight as in training."
            )

    def _forget(self, keys: list[tuple[str, Shape]]) -> None:
        """Withdraws some decisions, also from the other plans that would follow them."""

        def without_keys(decisions: Decisions) -> Decisions:
            return {key: x for key, x in decisions.items() if key not in keys}

        self._decisions = without_keys(self._decisions)
        # Equal models share their decisions through `_DECISIONS_BY_MODEL`. A function has no
        # `kind`, and shares none.
        if keys and self.kind is not None and self._model in _DECISIONS_BY_MODEL:
            _DECISIONS_BY_MODEL[self._model] = [
                (policy, without_keys(decisions) if policy == self.policy else decisions)
                for policy, decisions in _DECISIONS_BY_MODEL[self._model]
            ]

    def _publish(self) -> None:
        """Registers the decisions process-wide, so that an equal model can be packed uncalled."""
        if self.lora is not None and self.lora.merges:
            _ADAPTED.setdefault(self._model, set()).add(self.lora)
        registered = _DECISIONS_BY_MODEL.setdefault(self._model, [])
        if (self.policy, self._decisions) in registered:
            return
        # Instances of one Linen class may run on the same variables, so they should agree.
        if self._is_linen:
            _warn_of_conflict(self._decisions, self._list_registered_decisions())
        registered.append((self.policy, self._decisions))

    def _list_registered_decisions(self) -> list[Decisions]:
        """Lists what this process has decided for equal models with the same policy."""
        registered = _DECISIONS_BY_MODEL.get(self._model, [])
        return [decisions for policy, decisions in registered if policy == self.policy]

    def complete(self, shapes: Mapping[str, Shape]) -> None:
        """Prepares for packing: fills in missing decisions from equal models, and checks them.

        `shapes` are those of the weights to pack, by path. Raises if a weight's decision is
        ambiguous or was made for another shape. Warns of weights that no call has used.
        """
        for name, shape in shapes.items():
            shard = self._shards.get(name)
            if shard and shard.is_part_of(shape) and shard.join(shape) is None:
                raise ValueError(
                    f"{name} was quantized in shards of shape {shard.shape}, which cannot be "
                    "joined into one packed weight. Apply `quantize` to the function that contains "
                    "the `shard_map`, or add this weight to `keep` to leave it in float."
                )
        self._decisions = self._inherit_decisions(shapes) | self._decisions
        if shapes and not self._decisions:
            raise ValueError(
                "cannot tell which weights to quantize, because no call has shown yet how the "
                f"model uses them. {_REMEDY}"
            )
        unused = {name: shape for name, shape in shapes.items() if not self.find(name, shape)}
        # A weight without a decision for its shape may have one for another shape.
        for name, shape in self._decisions:
            if name in unused:
                raise ValueError(
                    f"{name} has the shape {unused[name]}, but had the shape {shape} when the "
                    "model was called. If it is sharded across devices, concatenate the shards. "
                    "If its first axis indexes replicas, average them with `gossamer.average`. "
                    "Pack one replica only if all are equal. If you map or scan over its first "
                    "axis, move the `vmap` or `scan` inside the model."
                )
        # Weights that look like masks or sinusoids need no warning; a sparse one may be a real
        # weight.
        if names := [x for x in unused if self.constants.get(x) in (None, constants.SPARSE)]:
            user_warnings.warn(
                f"No call to the model in this process has used {recipes.abridge(names)}, so the "
                "file has floats instead of quantized values for these weights. Call each method "
                "that you trained before `pack_model`, or add these weights to `keep` to leave "
                "them in float."
            )

    def _inherit_decisions(self, shapes: Mapping[str, Shape]) -> Decisions:
        """Returns what equal models decided for this plan's undecided weights; they must agree."""
        registered = self._list_registered_decisions()
        inherited: Decisions = {}
        for name, shape in shapes.items():
            if self.find(name, shape) is not None:
                continue
            key = name, shape
            choices = [decisions[key] for decisions in registered if key in decisions]
            if any(choice != choices[0] for choice in choices):
                raise ValueError(
                    f"cannot tell how to quantize {name}: other instances of this model quantize "
                    f"it in different ways. {_REMEDY}"
                )
            if choices:
                inherited[key] = choices[0]
        return inherited


def is_differentiating() -> bool:
    """Tells whether JAX's autodiff is among the callers; tracers would hide it under `jax.jit`."""
    autodiff = ad.JVPTracer.__module__
    return any(frame.f_globals.get("__name__") == autodiff for frame in callers())


def _agree(first: Decision | None, second: Decision) -> bool:
    """Whether two decisions quantize alike; any two reasons to stay in float count as equal."""
    return first == second or (isinstance(first, str) and isinstance(second, str))


def _warn_of_conflict(decisions: Decisions, earlier: list[Decisions]) -> None:
    """Warns if another instance of a module class has quantized a weight differently."""
    for key, decision in decisions.items():
        first = next((other[key] for other in earlier if key in other), decision)
        if not _agree(first, decision):
            user_warnings.warn(
                f"Another module of this class quantizes {key[0]} differently, because the two "
                "modules used that weight differently in their first calls. If they share "
                "variables, create this module with `model.clone(...)`, or call its `init` first."
            )
            return


class Parameter(NamedTuple):
    """A float weight of a model, with the plan and clipping thresholds needed to quantize it."""

    value: Any
    plan: Plan
    name: str  # in the plan
    clips: Params  # by the keys of `name_clips`
    is_added: bool = False  # its layer was put into the model after `quantize`

    @property
    def decision(self) -> Decision | None:
        """The plan's decision: a `Recipe`, a `Grid`, a reason to stay in float, or None so far."""
        return self.plan.as_applied(self.name, self.plan.find(self.name, self.value.shape))

    def with_rounding(self, rounding: Recipe | Grid) -> Trainable:
        """Returns a `Trainable`: the weight, its clipping thresholds and how to quantize it."""
        # Split the thresholds by their prefixes, "weight_" and "input_"; this undoes `name_clips`.
        weight_clips, input_clips = (
            {key.removeprefix(role): x for key, x in self.clips.items() if key.startswith(role)}
            for role in CLIP_PREFIXES
        )
        if isinstance(rounding, Recipe) and not self.clips and needs_clips(rounding, self.value):
            raise ValueError(
                f"the learned clipping thresholds for {self.name} are missing from the parameters. "
                "Add them with `variables = model.from_float(variables, x)` in Linen, or with "
                "`model = quantize(module, policy).init(x)` in NNX and Equinox."
            )
        return Trainable(self.value, weight_clips, input_clips, rounding)


def needs_clips(recipe: Recipe, weight: Any) -> bool:
    """Whether a recipe has learned clipping thresholds, for the weight or for its inputs."""
    if recipe.quantizer.chooses_weights:  # as those of `low_bits` do, which learn no thresholds
        return False

    def make_clips(weight: jax.Array) -> Any:
        """Returns the initial thresholds of the weight and of its inputs; either may be empty."""
        matrices = weights.matrices_of(weight, recipe.layout, recipe.quantizer)
        # An embedding table has no inputs. If it is multiplied too, that matmul asks for their
        # clips.
        has_inputs = recipe.layout != Layout.of_table(weight.shape)
        input_clips = recipe.activation.init(matrices) if recipe.activation and has_inputs else {}
        return recipe.quantizer.init(matrices), input_clips

    return any(jax.eval_shape(make_clips, jax.ShapeDtypeStruct(weight.shape, jnp.float32)))


def name_clips(weight_clips: Params, input_clips: Params) -> Params:
    """Joins the clips of a weight and of its inputs, under keys such as ``input_clip_low``."""
    pairs = zip(CLIP_PREFIXES, (weight_clips, input_clips), strict=True)
    return {prefix + key: clip for prefix, clips in pairs for key, clip in clips.items()}


def find_matrices(params: Mapping[str, Any]) -> dict[str, Shape]:
    """Returns the shapes of the float parameters that have two or more axes."""
    return {
        name: tuple(x.shape)
        for name, x in params.items()
        if len(getattr(x, "shape", ())) > 1 and jnp.issubdtype(x.dtype, jnp.floating)
    }


def recall(kind: Any, take_params: Callable[[Plan], Mapping[str, Any]]) -> Plan | None:
    """Rebuilds the plan under which this process has called a model; None unless it is unique.

    This serves callers that have only a model's parameters. The returned plan has the model's
    policy and edition; `Plan.complete` later fetches its decisions.

    Args:
        kind: the module class, or None for any.
        take_params: given a candidate plan, returns the parameters by path, without the clipping
            thresholds that its policy adds. The shapes of their matrices identify the model.
    """
    found = []
    for model, registered in _DECISIONS_BY_MODEL.items():
        if kind not in (None, model.kind):
            continue
        for policy, _ in registered:
            plan = Plan(policy, edition=model.edition)
            plan.kind = model.kind
            plan.choose_lora(model.lora)
            is_new = not any(plan == other and plan.kind == other.kind for other in found)
            if is_new and find_matrices(take_params(plan)).items() == model.matrices:
                found.append(plan)
    return found[0] if len(found) == 1 else None


def attach_roundings(by_path: Mapping[str, Any]) -> dict[str, Any]:
    """Prepares a model's float weights for packing, by pairing each with how to quantize it.

    Args:
        by_path: the model's weights. Entries that are no `Parameter` are quantized already.

    Returns:
        The entries to replace. Each weight to quantize is a `Trainable`: its float value, with any
        LoRA adapter merged, its clipping thresholds, and its `Recipe` or `Grid`. The matrix B of
        each merged adapter is zeros.
    """
    parameters = {key: x for key, x in by_path.items() if isinstance(x, Parameter)}
    # Submodules may have different plans. Go by identity, since unlike plans can compare equal.
    plans = {id(x.plan): x.plan for x in parameters.values()}
    merged_values, final_recipes = {}, {}
    for plan in plans.values():
        # A plan knows a weight by its `name`, which may differ from its key in `by_path`.
        keys = {x.name: key for key, x in parameters.items() if x.plan is plan}
        values = {name: parameters[key].value for name, key in keys.items()}
        plan.complete({name: x.shape for name, x in values.items() if plan.covers(name, x)})
        plan.read_values(values, again=True)

        merged, adapters = plan.merge_adapters(values), plan.find_adapters()
        merged_values |= {keys[name]: value for name, value in merged.items()}
        for name, value in (values | merged).items():
            if isinstance(recipe := plan.for_packing(name, value), Recipe):
                # It records the merged adapter, so that calls of the packed model can be checked.
                final_recipes[keys[name]] = recipe.merging(name, adapters)

    has_quantized_entries = len(parameters) < len(by_path)
    if not has_quantized_entries:
        _raise_if_all_float(parameters)

    replacements = dict(merged_values)
    for key, parameter in parameters.items():
        if isinstance(decision := parameter.decision, Recipe | Grid):
            merged = parameter._replace(value=merged_values.get(key, parameter.value))
            replacements[key] = merged.with_rounding(final_recipes.get(key, decision))
    return replacements


def _raise_if_all_float(parameters: Mapping[str, Parameter]) -> None:
    """Raises if some weights have a reason to stay in float, and none is to be quantized."""
    reasons = {key: x.decision for key, x in parameters.items() if isinstance(x.decision, str)}
    if reasons and not any(isinstance(x.decision, Recipe | Grid) for x in parameters.values()):
        name, reason = next(iter(reasons.items()))
        raise ValueError(
            "nothing is quantized, because the model's first call left all weights in float: "
            f"{name} is {reason}. The first call determines which weights are quantized, so make "
            "it `init` or a regular forward pass."
        )
