"""Follows the flow of data from scores to experts, by the rules that `routers` states.

Each array is described by a `_Flow`, four sets of parameter names: the matrices from which alone it
is computed (`weights`), those whose matmul outputs it depends on through no further matmul
(`scores`), those among whose outputs a selection was made (`choices`), and all that it depends on
(`ancestors`). A "gate" is an array that holds only a choice and its scores, and to "gate" is to
index, mask or scale by one.
"""

import collections
import dataclasses
import math
from collections.abc import Iterable, Sequence
from typing import Any

from jax.extend.core import JaxprEqn

from ...jax_tools.jaxprs import called_jaxpr, interpret, split_while
from . import products
from .editions import Edition
from .selections import COMPARISONS, SELECTIONS

# With these, a choice can index, mask or scale another operand.
_GATING = (
    *("mul", "select_n", "gather", "dynamic_slice", "scatter", "scatter-add"),
    *("dot_general", "ragged_dot_general", "pallas_call"),
)

Names = frozenset[str]


@dataclasses.dataclass(frozen=True)
class _Flow:
    """The data-flow facts about one array; each field is a set of parameter names."""

    weights: Names = frozenset()  # It is computed from these matrices alone, without activations.
    scores: Names = frozenset()  # It depends on the outputs of these, through no further matmul.
    choices: Names = frozenset()  # It depends on a selection among the outputs of these.
    ancestors: Names = frozenset()  # It depends on these in any way.

    @property
    def is_gate(self) -> bool:
        """Whether it holds only a choice and its scores, and not the tokens that were routed."""
        return bool(self.choices) and self.scores <= self.choices


def search_routers(jaxpr: Any, names: Sequence[str], edition: Edition) -> list[str]:
    """Lists the routers of a function whose first arguments are the parameters with these names."""
    arguments = jaxpr.invars
    shapes = {name: _shape(argument) for name, argument in zip(names, arguments, strict=False)}
    # Each matrix starts as a weight that depends on itself; other arguments carry no facts.
    flows = [_Flow()] * len(arguments)
    for place, name in enumerate(names):
        if _is_matrix(shapes[name]):
            flows[place] = _Flow(weights=frozenset([name]), ancestors=frozenset([name]))
    search = _Search(shapes, edition)
    search.follow(jaxpr, flows)
    return [name for name in names if name in search.routers]


class _Search:
    """Propagates `_Flow` facts through one function's jaxpr, and collects its `routers`."""

    def __init__(self, shapes: dict[str, tuple[int, ...]], edition: Edition):
        """Starts a search; `shapes` are those of the parameters, by name."""
        self.routers: set[str] = set()
        self._shapes, self._edition = shapes, edition
        # All by a weight's name, from its first matmul:
        self._num_outputs: dict[str, int] = {}
        self._upstream: dict[str, Names] = {}  # the weights from which its outputs are computed
        # For each possible router: the weights that a selection among its scores gates.
        self._gated: dict[str, set[str]] = collections.defaultdict(set)
        # By a weight's name: into how many parts it is split, and the sizes its gates are tiled to.
        self._num_parts: dict[str, set[int]] = collections.defaultdict(set)
        self._gate_sizes: dict[str, set[int]] = collections.defaultdict(set)

    def follow(self, jaxpr: Any, arguments: Sequence[_Flow]) -> list[_Flow]:
        """Returns the `_Flow` of each output of a jaxpr, given those of its arguments."""
        return interpret(jaxpr, arguments, self._follow_equation, lambda *_: _Flow())

    def _follow_equation(self, equation: JaxprEqn, operands: list[_Flow]) -> Sequence[_Flow]:
        """Returns the `_Flow` of each result of an equation, entering calls and control flow."""
        name, options = equation.primitive.name, equation.params
        # One pass through a loop is enough, since a router and its experts share an iteration.
        body = options["jaxpr"] if name in ("scan", "shard_map") else called_jaxpr(equation)
        if body is not None and len(body.invars) == len(operands):
            return self.follow(body, operands)
        if name == "while":
            _, constants, carry = split_while(options, operands)
            return self.follow(options["body_jaxpr"], constants + carry)
        if name == "cond":
            index, *arguments = operands
            branch_outputs = [self.follow(branch, arguments) for branch in options["branches"]]
            outputs = [_merge(alternatives) for alternatives in zip(*branch_outputs, strict=True)]
            # The index chooses among the branches, as a router chooses among experts.
            self._note_gating([index], outputs)
            return outputs
        if name in ("reshape", "slice", "dynamic_slice", "split"):
            self._record_splits(equation, operands[0])
        if name in _GATING:
            self._note_gating(operands, operands, is_ragged=name == "ragged_dot_general")
        return [self._describe_result(equation, operands)] * len(equation.outvars)

    def _describe_result(self, equation: JaxprEqn, operands: list[_Flow]) -> _Flow:
        """Returns the `_Flow` of the results of an equation that has no nested jaxpr.

        In ``top_k(softmax(x @ w.T))``, the transpose has w among its `weights`, the matmul and the
        softmax have it among their `scores`, and `top_k` among its `choices`.
        """
        name, merged = equation.primitive.name, _merge(operands)
        if _only_transforms_weights(equation, operands):
            return merged
        if name in products.KINDS:
            return self._describe_product(equation, operands)
        if name in ("gather", "dynamic_slice") and operands[0].weights:
            # An embedding lookup forgets the choice of its token, or it would pass for a gate.
            return _Flow(ancestors=merged.ancestors)
        # Comparing one weight's scores with each other selects too, as in `scores == scores.max()`.
        compares_scores = name in COMPARISONS and operands[0].scores & operands[1].scores
        if name in SELECTIONS or compares_scores:
            return _Flow(choices=merged.choices | merged.scores, ancestors=merged.ancestors)
        # Any other result is an activation, which inherits every fact but that of being a weight.
        return dataclasses.replace(merged, weights=frozenset())

    def _describe_product(self, equation: JaxprEqn, operands: list[_Flow]) -> _Flow:
        """Returns the `_Flow` of a matmul's result: the scores of its weight, if it has one.

        Any such weight may turn out to be a router. So its first matmul records its number of
        outputs, which would be the number of experts, and the weights upstream, which cannot be
        its experts.
        """
        merged = _merge(operands)
        place = 1 if operands[1].weights else 0
        weights = operands[place].weights
        if not weights:
            # A matmul of two activations, as in attention, gives no weight's scores. It keeps the
            # choices, since it may be the one-hot matmul that dispatches tokens to experts.
            return _Flow(choices=merged.choices, ancestors=merged.ancestors)
        is_dot = equation.primitive.name == "dot_general"
        num_outputs = _count_outputs(equation, place) if is_dot else None
        if isinstance(num_outputs, int):  # not symbolic, as a size can be under `jax.export`
            for name in weights:
                self._num_outputs.setdefault(name, num_outputs)
                self._upstream.setdefault(name, merged.ancestors)
        return _Flow(scores=weights, ancestors=merged.ancestors)

    def _note_gating(
        self, gates: Sequence[_Flow], targets: Sequence[_Flow], *, is_ragged: bool = False
    ) -> None:
        """Records that the selections in `gates` index, mask or scale the `targets`.

        A weight with E outputs becomes a router once its selection has gated E experts. For
        example, ``experts[argmax(x @ w)]`` makes w [in, 8] a router if `experts` is [8, in, out].
        `is_ragged` means that the operation is a ragged matmul.
        """
        choosers = _union(gate.choices for gate in gates if gate.is_gate)
        possible_routers = (choosers & self._num_outputs.keys()) - self.routers
        for router in possible_routers:
            gated_weights = _union(target.weights | target.scores for target in targets)
            # The weights from which the router's scores were computed are not its experts.
            self._gated[router] |= gated_weights - self._upstream[router]
            experts, num_experts = self._gated[router], self._num_outputs[router]

            # The experts may be one stack with a leading axis of size E, or E separate matrices.
            has_stack = any(num_experts in self._shapes[expert][:-2] for expert in experts)
            has_separate_matrices = num_experts > 1 and len(experts) >= num_experts
            has_all_experts = has_stack or has_separate_matrices
            if self._edition.recognizes_joined_experts:
                has_all_experts |= any(self._joins_experts(expert, router) for expert in experts)
            # Under expert parallelism, a ragged matmul sees only some of the experts.
            if has_all_experts or (is_ragged and experts):
                self.routers.add(router)

    def _record_splits(self, equation: JaxprEqn, flow: _Flow) -> None:
        """Records what a reshape or slice says about experts that lie side by side in one matrix.

        Take 4 experts of width 16, in a matrix with 64 columns. A slice from 64 to 16 columns, or a
        reshape from [64] to [4, 16], suggests 4 parts. Or the model leaves the matrix whole, and
        flattens a repeated gate from [4, 16] to [64]. `flow` is that of the equation's operand.
        """
        before, after = _shape(equation.invars[0]), _shape(equation.outvars[0])
        if not all(isinstance(size, int) and size for size in (*before, *after)):
            return  # symbolic or empty
        new_sizes = {*after} - {*before}
        if equation.primitive.name != "reshape":  # a slice: how often does it fit into each axis?
            pairs = zip(before, after, strict=True)
            part_counts = {whole // part for whole, part in pairs if whole % part == 0}
        elif len(after) > len(before):  # an axis is split, and any new size may count the experts
            part_counts = new_sizes
        else:  # axes are merged
            if flow.is_gate:
                for router in flow.choices:
                    self._gate_sizes[router] |= new_sizes
            return
        for name in flow.weights | flow.scores:
            self._num_parts[name] |= part_counts - {1}

    def _joins_experts(self, name: str, router: str) -> bool:
        """Whether the matrix `name` holds all experts of a router side by side, as [in, E * width].

        The evidence is that the model divides the matrix or its outputs into E parts, or that it
        repeats the router's gate to the length of one of the matrix's axes.
        """
        num_experts = self._num_outputs[router]
        is_divided = num_experts in self._num_parts[name]
        return is_divided or any(size in self._gate_sizes[router] for size in self._shapes[name])


def _count_outputs(equation: JaxprEqn, place: int) -> int:
    """Counts the outputs of a `dot_general` whose operand at `place` is a weight."""
    contracted, batch = equation.params["dimension_numbers"]
    shape, contracted_or_batch = _shape(equation.invars[place]), {*contracted[place], *batch[place]}
    return math.prod(size for axis, size in enumerate(shape) if axis not in contracted_or_batch)


def _only_transforms_weights(equation: JaxprEqn, operands: Sequence[_Flow]) -> bool:
    """Whether an equation computes matrices from weights and scalars alone, as ``2 * w.T`` does."""
    for flow, variable in zip(operands, equation.invars, strict=True):
        is_scalar = _shape(variable) == ()
        if not is_scalar and not flow.weights:
            return False
    return all(_is_matrix(_shape(result)) for result in equation.outvars)


def _merge(flows: Sequence[_Flow]) -> _Flow:
    """Returns the `_Flow` of an array that depends on all of `flows`: their fieldwise union."""
    return _Flow(
        _union(flow.weights for flow in flows),
        _union(flow.scores for flow in flows),
        _union(flow.choices for flow in flows),
        _union(flow.ancestors for flow in flows),
    )


def _union(sets: Iterable[Names]) -> Names:
    return frozenset().union(*sets)


def _shape(variable: Any) -> tuple[int, ...]:
    return getattr(variable.aval, "shape", ())


def _is_matrix(shape: Sequence[int]) -> bool:
    """Whether a shape has at least two axes whose size is not 1."""
    return len([size for size in shape if size != 1]) >= 2
