"""Finds the model parameters among the inputs and outputs of a training step.

With local steps or gossip, the optimizer state stores each node's offset from the global
parameters. To apply and update the offsets, `per_node` must know which input and which output are
the corresponding parameters. Candidates are matched by pytree path and shape, and data flow
distinguishes the parameters from look-alikes such as a target network.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn

from ..jax_tools import paths
from ..jax_tools.paths import Path
from ..replicas.node_mark import without_mark
from .dependence import NO_LABELS, Labels, propagate
from .partial_evaluation import LAYERS
from .partitioning.distributions import shape_of, size_of
from .partitioning.update_call import UpdateCall, update_p
from .state import OFFSETS, STEPS, find_roots, is_in_state
from .tracing import TracedStep

# Labels beside the paths of arguments. An array has gone through the optimizer; after that through
# a choice by one flag, or through any other operation; or through a layer.
_UPDATED, _GUARDED, _PROJECTED = ("<updated>",), ("<guarded>",), ("<projected>",)
_LAYER = ("<layer>",)
_APPLYING = {"add", "convert_element_type", "copy", "reshard", "sharding_constraint", "stage"}


class Weight(NamedTuple):
    """Where a weight stands in a tree that also has the optimizer's state."""

    name: Path  # inside the tree of weights
    path: Path
    offset: Path


class Model(NamedTuple):
    """The weights of one optimizer whose nodes differ, before and after a step."""

    root: Path  # of its state among the arguments
    weights: list[Weight]
    new_root: Path | None  # among the outputs; None if the step only reads these weights
    new_weights: list[Weight]
    call: UpdateCall | None  # of its optimizer; None if the step takes no update
    # The names of the weights to which the step does more than add the updates, as by a clamp.
    projected: Collection[Path] = ()
    shared: Collection[Path] = ()  # and of those that have offsets, but are equal on all nodes
    followers: Sequence[Path] = ()  # outputs that are computed from one weight, elementwise


def find_weights(
    shapes: dict[Path, tuple[int, ...]], root: Path, *tests: Callable[[Path], bool]
) -> list[Weight]:
    """Returns the tree outside a state that has the names and shapes of its offsets, if it has any.

    Args:
        shapes: of all arrays of a tree, on one node.
        root: the path of the state in it.
        *tests: choose among several such trees in turn, by the path of their first array.

    Raises:
        ValueError: if there is no such tree, or more than one.
    """
    start = (*root, OFFSETS)
    offsets = {
        without_mark(path)[len(start) :]: path for path in shapes if paths.starts_with(path, start)
    }
    if not offsets:
        return []

    def holds_all(prefix: Path) -> bool:
        are_alike = (shapes.get((*prefix, *name)) == shapes[x] for name, x in offsets.items())
        return not is_in_state(prefix) and all(are_alike)

    # Candidates are the places that have the first weight's name; they must have all others too.
    first = next(iter(offsets))
    prefixes = [path[: len(path) - len(first)] for path in shapes if paths.ends_with(path, first)]
    prefixes = list(filter(holds_all, prefixes))
    for test in tests:
        prefixes = [prefix for prefix in prefixes if test((*prefix, *first))] or prefixes
    if len(prefixes) != 1:
        found = " and ".join(map(paths.show, prefixes)) or "none"
        raise ValueError(
            "cannot identify the model parameters. With DiLoCo, local steps or gossip, the step "
            "must accept and update exactly one tree with the keys and shapes that were passed to "
            f"the optimizer's `init`, got {found}. Return the result of `optax.apply_updates` "
            "once, and derive any copies from that result."
        )
    return [Weight(name, (*prefixes[0], *name), offset) for name, offset in offsets.items()]


def find_models(traced: TracedStep, batch: Collection[Path]) -> list[Model]:
    """Finds the weights of each optimizer that has offsets.

    Names and shapes do not tell them from a target network or a twin, so the data are followed: the
    weights are what the optimizer is given, and the new ones are computed from those.
    """
    if not any(OFFSETS in path for path in traced.inputs):
        return []
    calls: dict[Path, tuple[UpdateCall, Labels]] = {}  # by the state's root, with its weights

    def visit(equation: JaxprEqn, operands: list[Labels], scope: str) -> Labels:
        if equation.primitive is not update_p:
            labels = NO_LABELS.union(*operands)
            if equation.primitive.name in LAYERS:
                labels |= {_LAYER}
            if _UPDATED not in labels or equation.primitive.name in _APPLYING:
                return labels
            return labels | {_GUARDED if _is_guard(equation, operands) else _PROJECTED}
        call = equation.params["call"]
        for root in find_roots(operands[-1]):
            calls.setdefault(root, (call, NO_LABELS.union(*(operands[i] for i in call.weights))))
        return operands[-1] | {_UPDATED}  # so the updates lead back to their state alone

    labels = propagate(traced.jaxpr, [frozenset([path]) for path in traced.inputs], visit)
    sources = dict(zip(traced.outputs, labels, strict=True))

    def find_model(root: Path) -> Model:
        call, given = calls.get(root, (None, NO_LABELS))
        weights = find_weights(_shapes(traced.inputs), root, given.__contains__)
        counter = (*root, STEPS)
        new_root = next((x for x in find_roots(sources) if counter in sources[*x, STEPS]), None)
        if not weights or new_root is None:
            return Model(root, weights, None, [], None)
        needed = {weights[0].path, counter} if call else {weights[0].path}
        first = traced.inputs[weights[0].path]
        given_as = weights[0].path[-1 - len(weights[0].name) :]  # with a key such as "params"
        twins = {x for x, array in traced.inputs.items() if array.shape == first.shape}
        twins = {x for x in twins - needed if paths.ends_with(x, weights[0].name)}
        new_weights = find_weights(
            _shapes(traced.outputs),
            new_root,
            lambda x: needed <= sources[x],
            lambda x: twins.isdisjoint(sources[x]),  # A moving average has a past of its own.
            lambda x: traced.outputs[x].dtype == first.dtype,
            lambda x: x[-len(given_as) :] == given_as,
        )
        return _classify(Model(root, weights, new_root, new_weights, call), traced, sources, batch)

    models = []
    for root in find_roots(traced.inputs):
        try:
            models.append(find_model(root))
        except ValueError:
            # Weights that are only read cannot be told from their copies, and stay the common ones.
            if root in calls:
                raise
    return [model for model in models if model.weights]


def _is_guard(equation: JaxprEqn, alternatives: list[Labels]) -> bool:
    """Tells whether an equation takes or leaves a whole array by one flag."""
    if equation.primitive.name != "select_n" or shape_of(equation.invars[0]):
        return False
    return size_of(equation.outvars[0]) > 1 or all(alternatives)  # and clamps no scalar


def _classify(
    model: Model, traced: TracedStep, sources: dict[Path, Labels], batch: Collection[Path]
) -> Model:
    """Finds what the step does with each weight besides updating it."""
    of_weight = {weight.name: sources[weight.path] for weight in model.new_weights}
    from_examples = {*batch, _LAYER}
    shared = set()
    if model.call is not None:
        flags = zip(model.call.names, model.call.results_vary, strict=False)
        same = {name for name, varies in flags if not varies} & of_weight.keys()
        # A step may write statistics of a node's examples into an array that the optimizer freezes.
        shared = {name for name in same if from_examples.isdisjoint(of_weight[name])}

    own = {name: labels for name, labels in of_weight.items() if name not in shared}
    projected = {name for name, labels in own.items() if _PROJECTED in labels}
    guarded = {name for name, labels in own.items() if _GUARDED in labels}
    if guarded | projected != own.keys():  # It does not skip the step, but holds some layers back.
        projected |= guarded

    old_paths = {weight.path: weight.name for weight in model.weights if weight.name in own}
    new_paths = {weight.path for weight in model.new_weights if weight.name in own}

    def is_follower(path: Path) -> bool:
        labels, array = sources[path], traced.outputs[path]
        if path in new_paths or is_in_state(path) or not from_examples.isdisjoint(labels):
            return False
        followed = [x for x in labels if x in old_paths and traced.inputs[x].shape == array.shape]
        if len(followed) != 1:
            return False
        # A single number without a past is a metric, whose mean is exact and cheap.
        namesakes = [x for x in labels if paths.ends_with(x, old_paths[followed[0]])]
        return array.size > 1 or len(namesakes) > 1

    followers = list(filter(is_follower, traced.outputs))
    return model._replace(projected=projected, shared=shared, followers=followers)


def _shapes(types: dict[Path, Any]) -> dict[Path, tuple[int, ...]]:
    return {path: array.shape for path, array in types.items()}
