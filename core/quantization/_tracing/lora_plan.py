"""Decides which LoRA adapters of a model are merged, and reports those that cannot be.

Merged adapters cannot be switched, so by default they are merged only where one matrix is needed:
for another runtime, or in a model that computes W + A B itself, whose W would else stay in float.

Merging needs every call to be traced whole, so it begins with the first call that shows an adapter.
Adapters are recognized by their form or their names, and may be deployed unmerged. So by default an
adapter that cannot be merged stays separate, with a log message. With `lora=True`, it is an error
or a warning.

Terms:

    branch    a part of a jaxpr whose data flow looks like an adapter, found by a looser search than
              the survey's
    gated     of a branch: data scales or masks one of its terms, as for one of several experts;
              dropout does not count
    certain   of a branch: both terms multiply the very same array, and only constants scale them
    separate  not merged
    key       a parameter's name in one call; `paths` maps it to its path in the model
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ...guards import user_warnings
from ..formats._runtime_format import RuntimeFormat
from ..policy import Policy
from .editions import Edition
from .lora import Adapter, Adapters, list_factors
from .recipes import abridge
from .survey import Survey
from .trainable import Recipe

if TYPE_CHECKING:
    from .lora_branches import Branch

# The names of flax, qwix, PEFT and diffusers. They reveal the adapters that the search misses.
_FACTOR_NAME = re.compile(r"lora[_./]?(a|b|down|up)(?![a-z])", re.IGNORECASE)
_FORMS = "`x @ W + s * (x @ A @ B)` or `x @ (W + s * (A @ B))`"
_QUANTIZED_INPUTS = "it is added to the weight before the matmul, whose inputs are to be quantized"
_DROPOUT = "it has dropout, which needs unquantized activations and no earlier `release`"


class LoraPlan:
    """The LoRA adapters found in the calls of one model, by their paths in that model."""

    _missed: frozenset[str] = frozenset()  # the base weights that `warn_if_missed` has named

    def __init__(self, policy: Policy, edition: Edition, *, is_required: bool, only_sums: bool):
        """Starts with no adapters seen.

        Args:
            policy: the rules that say which base weights are quantized.
            edition: the release whose rules apply.
            is_required: whether the user passed `lora=True`. Merging is then on from the start,
                and an adapter that cannot be merged is an error.
            only_sums: merge only where the model computes W + A B itself.
        """
        self._only_sums = only_sums
        self.policy, self._edition, self.is_required = policy, edition, is_required
        self.merges = is_required
        self.seen: dict[str, set[Adapter]] = {}  # by base weight
        self._separate: set[str] = set()  # base weights that some call could not merge
        self.switched_off: set[str] = set()  # weights that some call used without an adapter
        self._has_warned = False

    def notice(self, jaxpr: Any, matrices: Mapping[int, str]) -> bool:
        """Turns merging on if a jaxpr seems to have an adapter; returns whether this call did so.

        `matrices` are the paths of the program's matrices, by their positions among its arguments.
        """
        if self.merges or len(matrices) < 3:  # a base weight and two factors
            return False
        self.merges = any(map(_is_likely_adapter, self._find_branches(jaxpr, matrices)))
        return self.merges

    def find(
        self, survey: Survey, shapes: Mapping[str, tuple[int, ...]], paths: Mapping[str, str]
    ) -> dict[str, Adapter]:
        """Returns the adapters of one call that can be merged, by the key of their base weight.

        An adapter that cannot be merged raises under `lora=True`, and is logged otherwise.

        Args:
            survey: how the call uses all its matrices.
            shapes: their shapes, by key.
            paths: their paths in the model, by key.
        """
        adapters = {}
        for key in survey.adapter_search.list_adapted():
            found = survey.adapter_search.describe(key, shapes, len(survey.uses[key]))
            is_sum = isinstance(found, Adapter) and found.is_added_to_weight
            if self._only_sums and not is_sum:
                continue
            name = paths[key]
            is_quantized = self.policy.weight(name) is not None
            if not isinstance(found, Adapter):  # the reason why it cannot be merged
                if is_quantized:
                    self._give_up(name, found)
                continue
            if not found.has_low_rank and not self._edition.merges_any_adapter:
                continue
            if obstacle := self._find_obstacle(found, is_quantized=is_quantized):
                if is_quantized:
                    self._give_up(name, obstacle)
            elif name not in self._separate:  # what one call could not merge, none may
                adapters[key] = found

        # A scale of zero switches an adapter off. Saving reports weights that ran without theirs.
        with_active_adapter = {key for key, adapter in adapters.items() if adapter.scale}
        self.switched_off |= {paths[key] for key in survey.uses if key not in with_active_adapter}
        if self.is_required:
            self._log_if_not_found(survey, adapters, paths)
        return adapters

    def _log_if_not_found(
        self, survey: Survey, adapters: Adapters, paths: Mapping[str, str]
    ) -> None:
        """Logs that `lora=True` seems to have missed an adapter, given those found in a call.

        The signs are a quantized matrix that is named like a LoRA factor but belongs to none of
        `adapters`, or a model in which no call has shown any adapter.
        """
        factors = list_factors(adapters)
        other_matrices = [paths[key] for key in survey.uses if key not in factors]
        missed = [x for x in other_matrices if _FACTOR_NAME.search(x) and self.policy.weight(x)]
        has_no_adapter = not adapters and not self.seen
        if missed or (other_matrices and has_no_adapter):
            self._warn(
                f"`lora=True` found no adapter to merge in {abridge(missed) or 'this call'}. It "
                f"merges only dense layers of the form {_FORMS}, where W, A and B are all "
                "parameters. Add other adapters and their base weights to `keep` to leave them in "
                "float."
            )

    def warn_if_missed(
        self, jaxpr: Any, keys: Sequence[str], found: Adapters, paths: Mapping[str, str]
    ) -> None:
        """Reports what looks like a LoRA adapter by its data flow, but is not going to be merged.

        Each quantized base weight is reported once. The report is a warning under `lora=True` if
        some branch surely is an adapter, and otherwise a log message.

        Args:
            jaxpr: the call.
            keys: the names of the jaxpr's first arguments.
            found: the adapters that `find` returned for this call.
            paths: each matrix's path in the model, by key.
        """
        matrices = {position: key for position, key in enumerate(keys) if key in paths}
        factors = {*list_factors(found)}
        missed, is_certain = {}, False
        for branch in sorted(self._find_branches(jaxpr, matrices)):
            base, down, up = paths[branch.base], paths[branch.down], paths[branch.up]
            is_merged = branch.down in factors and branch.up in factors
            if is_merged or not self.policy.weight(base) or base in self._missed:
                continue
            missed[base] = f"{base} ({down} and {up})"
            if branch.is_certain or _FACTOR_NAME.search(down):
                is_certain = True
            # This call leaves the adapter unmerged, so later calls and the saved model must too.
            if not self.is_required and branch.base not in found:
                self._keep_separate(base)
        if not missed:
            return
        self._missed |= {*missed}
        report = user_warnings.warn if is_certain and self.is_required else user_warnings.log
        report(
            f"Cannot merge the adapter of {abridge([*missed.values()])}, so the saved base weight "
            "lacks what the adapter has learned. gossamer merges only dense layers of the form "
            f"{_FORMS}, with no checkpoint, branch or loop around only a part of the layer. Write "
            "the layer that way, or add its three weights to `keep` to leave them in float."
            f"{'' if is_certain else ' If this is no LoRA adapter, ignore this message.'}"
        )

    def record(
        self, adapters: Adapters, recipes: Mapping[str, object], paths: Mapping[str, str]
    ) -> dict[str, Adapter]:
        """Returns the adapters whose base weights are quantized, and remembers them for saving."""
        merged = {}
        for key, adapter in adapters.items():
            variants = self.seen.setdefault(paths[key], set())
            # A weight without a `Recipe` stays in float, and needs no merging.
            if not isinstance(recipes.get(key), Recipe):
                continue
            merged[key] = adapter
            if adapter.scale:  # a reference model switches its adapters off by a scale of zero
                variants.add(adapter._replace(down=paths[adapter.down], up=paths[adapter.up]))
        return merged

    def _find_branches(self, jaxpr: Any, matrices: Mapping[int, str]) -> list["Branch"]:
        """Lists a jaxpr's adapter-like branches; with `only_sums`, only those added to a weight."""
        from .lora_branches import find_branches  # late: see the conditions in `notice`

        branches = find_branches(jaxpr, matrices)
        return [x for x in branches if x.is_added_to_weight or not self._only_sums]

    def _find_obstacle(self, adapter: Adapter, *, is_quantized: bool) -> str | None:
        """Returns the reason why the policy or the edition forbids to merge an adapter, if any."""
        quantizes_inputs = is_quantized and any(x for _, x in self.policy.activations)
        # With dropout and in the form W + A B, the inputs multiply floats instead of the quantized
        # weight, so they cannot be quantized.
        if adapter.has_dropout and (quantizes_inputs or not self._edition.merges_any_adapter):
            return _DROPOUT
        return _QUANTIZED_INPUTS if adapter.is_added_to_weight and quantizes_inputs else None

    def _give_up(self, name: str, reason: str) -> None:
        """Raises for an adapter that cannot be merged if `lora=True`; else leaves it separate."""
        problem = f"cannot merge the adapter of {name}, because {reason}."
        remedy = f"Write the layer as {_FORMS}, or add the weight to `keep` to leave it in float."
        if reason == _QUANTIZED_INPUTS:
            remedy = "Write the layer as `x @ W + x @ A @ B`, or pass `activation_bits=32`."
        elif reason == _DROPOUT:
            remedy = "Pass `activation_bits=32` and omit `release`, or remove the dropout."
        if self.is_required:
            raise ValueError(f"`lora=True` {problem} {remedy}")
        self._keep_separate(name)
        self._missed |= {name}
        self._warn(
            f"gossamer {problem} The saved base weight lacks what the adapter has learned. {remedy}"
        )

    def _keep_separate(self, name: str) -> None:
        """Stops merging into a weight, since all calls and the saved model must agree."""
        self._separate.add(name)
        self.seen.pop(name, None)

    def _warn(self, message: str) -> None:
        """Logs a message, unless this plan has logged one through this method before."""
        if not self._has_warned:
            self._has_warned = True
            user_warnings.log(message)


def plan_merging(policy: Policy, edition: Edition, *, lora: bool | None) -> LoraPlan | None:
    """Returns the plan for the argument `lora` of a public function; None if nothing is merged.

    True merges all adapters, and False none. None merges them only where a single matrix is needed:
    in the format of another runtime, and where the model computes W + A B itself.
    """
    if lora:
        return LoraPlan(policy, edition, is_required=True, only_sums=False)
    if lora is not None or not edition.merges_lora:
        return None
    is_for_runtime = any(isinstance(quantizer, RuntimeFormat) for _, quantizer in policy.weights)
    only_sums = edition.keeps_lora_branches and not is_for_runtime
    # A sum cannot be merged if its inputs are quantized; see `_find_obstacle`.
    if only_sums and any(quantizer for _, quantizer in policy.activations):
        return None
    return LoraPlan(policy, edition, is_required=False, only_sums=only_sums)


def _is_likely_adapter(branch: "Branch") -> bool:
    """Whether a branch is probably a LoRA adapter, so that merging should be turned on.

    It is, unless data scales or masks its terms (`is_gated`), as in a mixture of experts. A name
    such as "lora_a" for its matrix A overrides that. The stricter `Branch.is_certain` would miss
    real adapters: it needs both terms to multiply the very same array, which a cast of each layer's
    inputs already prevents.
    """
    return not branch.is_gated or bool(_FACTOR_NAME.search(branch.down))


def choose_for_saving(plans: Iterable[LoraPlan]) -> dict[str, Adapter]:
    """Returns the adapter of each weight, on which all calls of some models must agree."""
    seen: list[tuple[str, Adapter]] = []
    for plan in plans:
        for name, variants in plan.seen.items():
            seen += [(name, adapter) for adapter in variants]
    # A weight's first variant is chosen. One without dropout is best, since its scale is exact.
    seen.sort(key=lambda pair: (pair[1].has_dropout, pair[1].scale))

    chosen: dict[str, Adapter] = {}
    for name, adapter in seen:
        first = chosen.setdefault(name, adapter)
        if not first.is_served_like(adapter):
            raise ValueError(
                f"{name} was used with different LoRA adapters or scales, so it is unclear which "
                "adapter to merge. Call `quantize` on the float model again, run the new model "
                "once with the adapter you want, and save that model. To save the adapters "
                "unmerged, pass `lora=False` to `quantize`."
            )
    return chosen
