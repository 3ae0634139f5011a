"""Finds LoRA adapters in any spelling, so that those that are not merged can be named.

`lora_search` must know an adapter's exact scale and axes, and so accepts few spellings. This pass
only follows the flow of data, also through checkpoints, branches and loops. It describes each array
by the products of weights in which it is linear, and looks for a sum of the form

    x W + (x A) B        or        W + A B,

whatever scales, masks and rearranges the terms. A lookup or a convolution counts as a product.
That is a guess, unless both terms multiply the very same array, and only constants scale them.
"""

import dataclasses
import functools
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import JaxprEqn, Var

from ...jax_tools.jaxprs import called_jaxpr, split_scan, split_while
from . import products, views

_SUMS = ("add", "add_any", "sub", "scatter-add")
# Each is linear in some operands, while the others scale, choose or index.
_LINEAR = frozenset(
    (
        *(*_SUMS, *views.IDENTITIES, "mul", "div", "neg", "select_n", "reduce_sum", "psum"),
        *("convert_element_type", "reshape", "squeeze", "transpose", "broadcast_in_dim", "rev"),
        *("slice", "dynamic_slice", "gather", "split", "unstack", "concatenate", "stack", "pad"),
        *("dynamic_update_slice", "scatter", "all_gather", "psum_invariant", "reduce_precision"),
    )
)


class Branch(NamedTuple):
    """The weights of a layer with an adapter."""

    base: str
    down: str
    up: str
    is_certain: bool
    is_gated: bool  # data scale or mask a term, as for one of several experts; dropout does not
    is_added_to_weight: bool  # the form is W + A B


class _Product:
    """Stands for one product of activations with a weight, among the origins of an array."""


_RANDOM = object()  # the origin of all random numbers


class _Term(NamedTuple):
    """Some inputs times one or two weights; or, without inputs, only the weights."""

    weights: tuple[str, ...]
    origins: frozenset[Any] = frozenset()  # of the inputs; see `_Flow`
    width: Any = None  # of the inputs, or the number of a table's rows; None without inputs
    inputs: object = None  # their `_Flow.identity`
    gates: frozenset[Any] = frozenset()  # the origins of the arrays that have scaled or masked it


@dataclasses.dataclass(frozen=True)
class _Flow:
    """What is known of one array."""

    terms: frozenset[_Term] = frozenset()
    # The latest products with weights on which it depends in any way, and the arguments that reach
    # it without passing such a product.
    origins: frozenset[Any] = frozenset()
    is_sum: bool = False  # as the state of a linear recurrence is; an adapter's x A is none
    identity: object = dataclasses.field(default_factory=object)  # kept by calls and loops

    @property
    def is_weight(self) -> bool:
        return any(term.width is None for term in self.terms)


def find_branches(jaxpr: Any, weights: Mapping[int, str]) -> set[Branch]:
    """Returns the adapters of a program; `weights` are the names of its matrices, by position."""
    inputs = [
        _of_weight(weights[position]) if position in weights else _Flow(origins=frozenset({x}))
        for position, x in enumerate(jaxpr.invars)
    ]
    finder = _Finder()
    finder.follow(jaxpr, inputs)
    return finder.branches


class _Finder:
    """Follows the equations of a program, and collects the adapters that its sums show."""

    def __init__(self) -> None:
        self.branches: set[Branch] = set()

    def follow(self, jaxpr: Any, inputs: Sequence[_Flow]) -> list[_Flow]:
        """Returns the flows of a jaxpr's outputs."""
        flows = dict(zip(jaxpr.constvars, map(_of_constant, jaxpr.consts), strict=True))
        flows |= zip(jaxpr.invars, inputs, strict=True)

        def read(variable: Any) -> _Flow:
            return flows[variable] if isinstance(variable, Var) else _of_constant(variable.val)

        for equation in jaxpr.eqns:
            results = self._follow_equation(equation, [*map(read, equation.invars)])
            flows |= zip(equation.outvars, results, strict=True)
        return [*map(read, jaxpr.outvars)]

    def _follow_equation(self, equation: JaxprEqn, operands: list[_Flow]) -> list[_Flow]:
        name, options = equation.primitive.name, equation.params
        if name == "random_bits":
            return [_Flow(origins=frozenset({_RANDOM}))] * len(equation.outvars)
        body = options["jaxpr"] if name == "shard_map" else called_jaxpr(equation)
        if body is not None:
            return self.follow(body, operands)
        if name == "cond":
            alternatives = [self.follow(branch, operands[1:]) for branch in options["branches"]]
            return [*map(_unite, zip(*alternatives, strict=True))]
        if name == "scan":
            # The second turn shows a sum of this turn's term with that of the turn before.
            constants, carry, scanned = split_scan(options, operands)
            carry = self.follow(options["jaxpr"], [*constants, *carry, *scanned])[: len(carry)]
            return self.follow(options["jaxpr"], [*constants, *carry, *scanned])
        if name == "while":
            _, constants, carry = split_while(options, operands)
            return self.follow(options["body_jaxpr"], [*constants, *carry])
        if name == "optimization_barrier":
            return operands
        return [self._follow_operation(equation, operands)] * len(equation.outvars)

    def _follow_operation(self, equation: JaxprEqn, operands: list[_Flow]) -> _Flow:
        name = equation.primitive.name
        if name in products.KINDS:
            return _multiply(equation, *operands[:2])
        if name == "gather" and operands[0].is_weight and _takes_rows(equation):
            (axis, *_) = equation.params["dimension_numbers"].start_index_map
            return _apply(operands[1], operands[0], _shape(equation.invars[0])[axis])
        if name not in _LINEAR:
            return _Flow(origins=_unite(operands).origins)
        if name in _SUMS:
            return self._add(operands)
        if name in ("mul", "div"):
            return _scale(equation, operands)
        united = _unite(operands)
        if name == "reduce_sum":  # of stacked terms
            self._match(united.terms, united.terms)
        if name == "select_n":
            return dataclasses.replace(united, terms=_keep_linear(united.terms, operands[0]))
        return united

    def _add(self, operands: list[_Flow]) -> _Flow:
        total = _unite(operands)
        for first, second in (operands[0], operands[-1]), (operands[-1], operands[0]):
            self._match(first.terms, second.terms)
        addends = [x for x in operands if x.terms or x.origins]  # not the zero that `sum` starts at
        if not all(x.is_weight for x in addends):  # such as inputs plus their position embeddings
            total = _without_weights(total)
        return dataclasses.replace(total, is_sum=total.is_sum or len(addends) > 1)

    def _match(self, bases: frozenset[_Term], updates: frozenset[_Term]) -> None:
        for update in (x for x in updates if len(x.weights) == 2):
            for base in bases:
                names = *base.weights, *update.weights
                if len(names) == len({*names}) == 3 and _have_same_inputs(base, update):
                    gates = base.gates | update.gates
                    is_certain = base.inputs is update.inputs and not gates
                    is_gated = bool(gates - {_RANDOM})
                    form = is_certain, is_gated, base.width is None
                    self.branches.add(Branch(names[0], names[1], names[2], *form))


def _of_weight(name: str) -> _Flow:
    return _Flow(frozenset({_Term((name,))}))


def _of_constant(value: Any) -> _Flow:
    if isinstance(value, jax.Array):
        return _Flow(origins=frozenset({id(value)}))
    # A NumPy input becomes a new constant of the program wherever a layer converts it.
    return _Flow(origins=frozenset({np.shape(value)})) if np.shape(value) else _Flow()


def _list_products(origins: frozenset[Any]) -> set[_Product]:
    return {x for x in origins if isinstance(x, _Product)}


def _have_same_inputs(base: _Term, update: _Term) -> bool:
    """The adapter's inputs may depend on further arguments, such as a key for dropout."""
    is_subset = base.width == update.width and base.origins <= update.origins
    return is_subset and not _list_products(update.origins - base.origins)


def _unite(flows: Sequence[_Flow]) -> _Flow:
    def union(sets: list[frozenset[Any]]) -> frozenset[Any]:
        return functools.reduce(lambda x, y: x | y if x and y else x or y, sets, frozenset())

    terms, origins = union([x.terms for x in flows]), union([x.origins for x in flows])
    return _Flow(terms, origins, any(x.is_sum for x in flows if x.terms))


def _without_weights(flow: _Flow) -> _Flow:
    """Turns weights that have become part of an activation into its origins."""
    weights = {x for x in flow.terms if x.width is None}
    origins = flow.origins | {x.weights[-1] for x in weights}
    return _Flow(flow.terms - weights, origins, flow.is_sum)


def _keep_linear(terms: frozenset[_Term], factor: _Flow) -> frozenset[_Term]:
    """Drops the terms for which a factor is a gate, since it comes from further products."""
    gates = _list_products(factor.origins)
    linear = (x for x in terms if x.width is None or gates <= x.origins)
    return (
        frozenset(x._replace(gates=x.gates | factor.origins) for x in linear)
        if factor.origins
        else terms
    )


def _scale(equation: JaxprEqn, operands: list[_Flow]) -> _Flow:
    """Returns the flow of an elementwise product or quotient of two arrays.

    A flow describes an array. Its `terms` are the products of weights in which the array is linear,
    such as x W. Its `origins` identify the data on which it depends: arguments, constant arrays,
    random numbers and the latest matmuls with weights. A plain weight or a scalar literal has none.

    `_keep_linear` keeps the terms that the other operand merely scales, and records that operand's
    origins in them. It drops a term if the other operand depends on matmuls on which the term's
    inputs do not, as in a gated linear unit. A quotient is linear only in its numerator.
    """
    (left, right), shape = operands, _shape(equation.outvars[0])
    terms = _keep_linear(left.terms, right)
    if equation.primitive.name == "mul":
        terms |= _keep_linear(right.terms, left)
    scaled = dataclasses.replace(_unite(operands), terms=terms)
    pairs = zip(operands, equation.invars, strict=True)
    scales_activation = any(
        x.origins and not x.is_weight and _shape(variable) == shape for x, variable in pairs
    )
    # A weight times an activation of the result's shape, as with the scale of a normalization
    # layer, is an activation, and no longer a weight.
    return _without_weights(scaled) if scales_activation else scaled


def _multiply(equation: JaxprEqn, left: _Flow, right: _Flow) -> _Flow:
    """Follows a matmul or a convolution."""
    if left.is_weight and right.is_weight:
        chains = {(*x.weights, *y.weights) for x in left.terms for y in right.terms}
        return _Flow(frozenset(_Term(chain) for chain in chains if len(chain) == 2))
    if not left.is_weight and not right.is_weight:
        return _Flow(origins=left.origins | right.origins)
    place = int(left.is_weight)  # of the inputs
    shape, options = _shape(equation.invars[place]), equation.params
    if equation.primitive.name == "dot_general":
        contracted = options["dimension_numbers"][0][place]
    elif equation.primitive.name == "ragged_dot_general":
        contracted = options["ragged_dot_dimension_numbers"].dot_dimension_numbers[0][place]
    else:
        contracted = options["dimension_numbers"][0][1:2]
    width = math.prod(shape[axis] for axis in contracted)
    return _apply(right, left, width) if place else _apply(left, right, width)


def _apply(inputs: _Flow, weight: _Flow, width: Any) -> _Flow:
    """Follows the product of inputs with a weight."""
    chains = [term.weights for term in weight.terms if term.width is None]
    terms = {_Term(chain, inputs.origins, width, inputs.identity) for chain in chains}
    if not inputs.is_sum:
        longer = (x._replace(weights=x.weights + chain) for x in inputs.terms for chain in chains)
        terms |= {term for term in longer if len(term.weights) == 2}
    return _Flow(frozenset(terms), frozenset({_Product()}))


def _takes_rows(gather: JaxprEqn) -> bool:
    """Tells a lookup of embeddings from a choice of whole matrices."""
    return sum(size != 1 for size in gather.params["slice_sizes"]) <= 1


def _shape(variable: Any) -> tuple[Any, ...]:
    return getattr(variable.aval, "shape", ())
