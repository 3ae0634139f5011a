"""Infers how an optimizer communicates by tracing its update, so optimizers need not declare it.

The resulting `Survey` records, among other things, the axis name of the optimizer's collectives,
the number of updates between exchanges, whether the optimizer compresses, and which arrays differ
between nodes.
"""

import functools
from typing import Any, NamedTuple

import jax
import optax
from jax.extend.core import JaxprEqn

from ..jax_tools import annotations, jaxprs, trees
from ..replicas import non_finite, surroundings
from ..replicas.lean_steps import DilocoState
from ..wire import notes
from .dependence import NO_LABELS, Labels, propagate
from .mapping import Nodes
from .meshes import DEFAULT_AXIS
from .sharing import Sharing, decide

_COLLECTIVES = {"psum", "pmax", "pmin", "ppermute", "all_gather", "all_to_all", "reduce_scatter"}
_NONLINEAR = {"sqrt", "rsqrt", "max", "min", "sign"}  # of which clips, norms and Adam have one
_GRADIENT, _RECEIVED = "gradient", "received"  # labels: what an array is computed from
# For transforms that watch the loss, such as `reduce_on_plateau`; the others ignore it.
_ANY_LOSS = {"value": 0.0}


class Survey(NamedTuple):
    """How an optimizer exchanges."""

    axis_name: str  # by which it knows the nodes
    period: int  # updates from one exchange to the next
    is_uncompressed: bool  # whether all its exchanges have a rate of 1
    is_diloco: bool  # whether it is or contains `diloco`, or its preset `muloco`
    nonlinear_at: str | None  # where optax changes a node's own gradient, as by clipping it
    has_exposed_state: bool  # whether a state, such as Adam's, sums gradients unchecked for NaN
    sharing: Sharing


def survey(optimizer: optax.GradientTransformationExtraArgs, params: Any, nodes: Nodes) -> Survey:
    """Traces one update of an optimizer, for weights of these shapes.

    Raises:
        ValueError: if the optimizer, or a part of it, exchanges nothing between the nodes.
    """
    axis_names, scopes, nonlinear, late_checks = [], set(), [], []

    def visit(equation: JaxprEqn, operands: list[Labels], scope: str) -> Labels:
        name, labels = equation.primitive.name, NO_LABELS.union(*operands)
        if name in _COLLECTIVES:
            axes = equation.params.get("axes") or equation.params["axis_name"]
            axis_names.extend(annotations.as_axes(axes))
            if labels:  # and not a counter of steps
                scopes.add(scope)
                return labels | {_RECEIVED}
        if name in _NONLINEAR and _GRADIENT in labels and _RECEIVED not in labels:
            nonlinear.append(equation)
        if non_finite.AFTER_EXPOSED_STATE in scope:
            late_checks.append(equation)
        return labels

    with _without_mesh():
        params = shapes_of(params)
        arguments = params, jax.eval_shape(optimizer.init, params), params
        jaxpr = _trace(optimizer, arguments, _list_axes(nodes))
        names = [name for name, _ in trees.named_leaves(params)]
        gradients, weights = ([frozenset([x])] * len(names) for x in (_GRADIENT, "weight"))
        state = [NO_LABELS] * len(jax.tree.leaves(arguments[1]))
        # An exchange may take effect in a later update, by way of the state.
        while True:
            results = propagate(jaxpr, [*gradients, *state, *weights], visit)
            before, state = (
                state,
                [a | b for a, b in zip(state, results[len(names) :], strict=True)],
            )
            if state == before:
                break
        if not axis_names:
            _check_asks_for_axis(optimizer, arguments)

    for name, labels in zip(names, results, strict=False):
        if nodes.number > 1 and scopes and _GRADIENT in labels and _RECEIVED not in labels:
            raise ValueError(
                "every part of `optimizer` must exchange gradients or parameters between nodes, "
                f"but each node would train a separate copy of {name} that is never "
                "synchronized. Use a gossamer optimizer for this parameter too. With "
                "`rate=1` (no compression), `sparse_adamw` and `sparse_sgd` are equivalent to "
                "`optax.adamw` and `optax.sgd`."
            )
    shares = notes.find_shares(" ".join(scopes))
    of_optax = (jaxprs.locate(x) for x in nonlinear if jaxprs.comes_from(x, optax))
    axis_name = axis_names[0] if axis_names else DEFAULT_AXIS
    retrace = functools.partial(trace_update, optimizer, params, nodes)
    with _without_mesh():
        sharing = decide(jaxpr, retrace, *arguments[:2], nodes=nodes, axis_name=axis_name)
    return Survey(
        axis_name=axis_name,
        period=round(1 / min(filter(None, shares), default=1.0)),
        is_uncompressed=bool(scopes) and all(notes.UNCOMPRESSED in scope for scope in scopes),
        is_diloco=bool(trees.find(arguments[1], DilocoState)),
        nonlinear_at=next(of_optax, None),
        has_exposed_state=bool(late_checks),
        sharing=sharing,
    )


def shapes_of(tree: Any) -> Any:
    """Returns the shapes and dtypes of a tree's arrays, without their shardings."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), tree)


def trace_update(
    optimizer: optax.GradientTransformationExtraArgs, shapes: Any, nodes: Nodes
) -> Any:
    """Returns one node's jaxpr from gradients, state and weights to updates and the new state."""
    with _without_mesh():
        arguments = shapes, jax.eval_shape(optimizer.init, shapes), shapes
        return _trace(optimizer, arguments, _list_axes(nodes))


def _without_mesh() -> Any:
    """Sets the program's mesh aside, since only shapes matter here."""
    return jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ()))


def _list_axes(nodes: Nodes) -> dict[str, int]:
    """Returns the size of each axis that an optimizer may name as the one between the nodes."""
    if nodes.share_devices:
        return dict.fromkeys((*nodes.mesh.axis_names, DEFAULT_AXIS), nodes.number)
    return {**nodes.mesh.shape, DEFAULT_AXIS: nodes.number}


def _trace(
    optimizer: optax.GradientTransformationExtraArgs, arguments: Any, axes: dict[str, int]
) -> Any:
    # No step has been traced yet, so `diloco` is not to report what it had to guess.
    options = {"evidence": {}} if trees.find(arguments[1], DilocoState) else {}

    def update(*arguments: Any) -> Any:
        return optimizer.update(*arguments, **_ANY_LOSS, **options)

    with surroundings.survey():
        return jax.make_jaxpr(update, axis_env=list(axes.items()))(*arguments)


def _check_asks_for_axis(optimizer: optax.GradientTransformationExtraArgs, arguments: Any) -> None:
    """Refuses an optimizer that can be traced without an axis of nodes."""
    try:
        _trace(optimizer, arguments, {})
    except NameError:  # as for gossip with a single node, which knows the axis and sends nothing
        return
    raise ValueError(
        "`optimizer` must exchange gradients or parameters between nodes; otherwise each node "
        "would train a separate model. Pass `across_nodes` a distributed optimizer such as "
        "`gossamer.diloco(1e-3)` or `gossamer.sparse_adamw(1e-3)`. For a dense (uncompressed) "
        "baseline equivalent to `optax.adamw`, use `gossamer.sparse_adamw(1e-3, rate=1)`."
    )
