"""Assertions on a training across nodes: what it computes, and what it sends."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import optax

from ..core.gossip import topology
from ..core.gossip.gossip import dpsgd
from ..core.gossip.local_sgd import local_steps
from ..core.mesh_nodes.mapping import Nodes
from ..core.mesh_nodes.optimizer import across_nodes
from ..core.mesh_nodes.report import Traffic
from ..core.mesh_nodes.state import STEPS
from ..core.mesh_nodes.step import per_node
from . import results

Step = Callable[..., Any]
Wrap = Callable[[Step], Step]
Train = Callable[[Any, Wrap], Any]

_STEPS_OF_A_ROUND = 100  # any number above 1 keeps the outer step out of the first update


def assert_same_training(
    train: Train,
    plain: Any,
    replacement: Any,
    *,
    mesh: jax.sharding.Mesh,
    batch: int | str | Sequence[int | str] | None,
    batch_axis: int = 0,
    axis_name: str = "learner",
    rtol: float = results.RTOL,
    atol: float = results.ATOL,
    **options: Any,
) -> None:
    """Fails unless a training under `per_node` gives every result of the unchanged program.

    Both trainings multiply in full precision. The default tolerances allow for sums in another
    order, through a few updates in float32.

    Args:
        train: ``train(optimizer, wrap)`` makes a new model, trains it for a few steps of
            ``jax.jit(wrap(step))``, and returns a tree of results, such as weights and metrics.
            The states of replaced optimizers in it are not compared.
        plain: the optimizer of the unchanged program, or a tuple or dictionary of several.
        replacement: gossamer's optimizer for each of `plain`, with ``rate=1`` and without
            `across_nodes`; None for one that stays.
        mesh: the program's mesh.
        batch: the argument of the step that holds the examples, see `per_node`.
        batch_axis: the dimension of the examples.
        axis_name: the axis of the mesh whose links are slow, see `across_nodes`.
        rtol: the relative tolerance of floats; the default widens for half precision.
        atol: their absolute tolerance, likewise.
        **options: further arguments of `per_node`, such as ``local_batch=True``.

    Example:
        >>> def train(optimizer, wrap):
        ...     def step(weights, state, rows):
        ...         gradient = jax.grad(lambda w: jnp.mean(rows @ w))(weights)
        ...         updates, state = optimizer.update(gradient, state, weights)
        ...         return optax.apply_updates(weights, updates), state
        ...
        ...     weights = jnp.ones(4)
        ...     return jax.jit(wrap(step))(weights, optimizer.init(weights), jnp.eye(4))
        >>> mesh = gossamer.make_mesh((2,), ("data",))
        >>> optimizers = optax.adamw(0.1), gossamer.sparse_adamw(0.1, rate=1)
        >>> gossamer.testing.assert_same_training(train, *optimizers, mesh=mesh, batch="rows")
    """
    __tracebackhide__ = True
    on_nodes = functools.partial(per_node, mesh=mesh, batch=batch, batch_axis=batch_axis, **options)

    def replace(old: Any, new: Any) -> Any:
        return old if new is None else across_nodes(new, mesh, axis_name)

    changed = jax.tree.map(replace, plain, replacement, is_leaf=lambda x: hasattr(x, "init"))
    expected = _observe(train, plain, lambda step: step)
    actual = _observe_on_nodes(train, changed, on_nodes)
    complaint = "the training under `per_node` differs from the unchanged one"
    _compare(actual, expected, complaint, rtol, atol)


def assert_same_first_step(
    train: Train,
    *,
    mesh: jax.sharding.Mesh,
    batch: int | str | Sequence[int | str] | None,
    batch_axis: int = 0,
    axis_name: str = "learner",
    rtol: float = results.RTOL,
    atol: float = results.ATOL,
    **options: Any,
) -> None:
    """Fails unless the first step under local steps and gossip is that of the unchanged program.

    With these methods, and so with `diloco`, each node has weights of its own, which a rate of 1
    does not test. In the first step those are still equal. So the loss and all other results must
    be the unchanged program's, and under plain SGD the mean model must move by its gradient.

    Args:
        train: ``train(optimizer, wrap)`` makes a new model, takes one update by
            ``jax.jit(wrap(step))``, and returns a tree of results, such as weights and metrics. It
            is given SGD with a learning rate of 1: plain, in local steps, and with gossip.
        mesh: the program's mesh.
        batch: the argument of the step that holds the examples, see `per_node`.
        batch_axis: the dimension of the examples.
        axis_name: the axis of the mesh whose links are slow, see `across_nodes`.
        rtol: the relative tolerance of floats; the default widens for half precision.
        atol: their absolute tolerance, likewise.
        **options: further arguments of `per_node`, such as ``local_batch=True``.

    Example:
        >>> def train(optimizer, wrap):
        ...     def step(weights, state, rows):
        ...         loss_of = lambda w: jnp.tanh(rows.sum(0) @ w)
        ...         loss, gradient = jax.value_and_grad(loss_of)(weights)
        ...         updates, state = optimizer.update(gradient, state, weights)
        ...         return optax.apply_updates(weights, updates), state, loss
        ...
        ...     weights = jnp.full(4, 0.1)
        ...     return jax.jit(wrap(step))(weights, optimizer.init(weights), jnp.eye(4))
        >>> mesh = gossamer.make_mesh((2,), ("data",))
        >>> gossamer.testing.assert_same_first_step(train, mesh=mesh, batch="rows")
    """
    __tracebackhide__ = True
    sgd = optax.sgd(1.0)
    methods = {
        "local steps": local_steps(sgd, _STEPS_OF_A_ROUND),
        "gossip": dpsgd(sgd, topology.ring(Nodes(mesh, axis_name).number)),
    }
    # With `mean_every=1` the program's weights after the step are the mean model.
    on_nodes = functools.partial(
        per_node, mesh=mesh, batch=batch, batch_axis=batch_axis, **options | {"mean_every": 1}
    )
    expected = _observe(train, sgd, lambda step: step)
    for name, method in methods.items():
        actual = _observe_on_nodes(train, across_nodes(method, mesh, axis_name), on_nodes)
        for path, num_updates in actual.items():
            if STEPS in path.split("/") and num_updates > 1:
                raise ValueError(
                    f"`train` must take one update, got {num_updates}; after the first the nodes' "
                    "weights differ, and no unchanged program has their results."
                )
        complaint = f"the first step with {name} differs from that of the unchanged program"
        _compare(actual, expected, complaint, rtol, atol)


def assert_sends_at_most(
    traffic: Traffic, *, num_bytes: float | None = None, share_of_dense: float | None = None
) -> None:
    """Fails, with the report and its causes, if a node sends more in a step than a bound.

    Args:
        traffic: what `measure_traffic` has counted for the step.
        num_bytes: the bound in bytes.
        share_of_dense: the bound as a share of what dense training sends, such as 1 / 50.

    Example:
        >>> mesh = gossamer.make_mesh((2,), ("data",))
        >>> rows = jax.device_put(np.ones(8), jax.NamedSharding(mesh, jax.P("data")))
        >>> traffic = gossamer.measure_traffic(jax.jit(jnp.sum), rows, mesh=mesh)
        >>> gossamer.testing.assert_sends_at_most(traffic, num_bytes=4)
    """
    __tracebackhide__ = True
    if not isinstance(traffic, Traffic):
        raise TypeError(
            f"`traffic` must be the result of `measure_traffic`, got {type(traffic).__name__}."
        )
    if traffic.dense_bytes == 0:
        raise ValueError("a single node sends nothing; measure on a mesh of at least two nodes.")
    bounds = [] if num_bytes is None else [num_bytes]
    if share_of_dense is not None:
        if traffic.dense_bytes is None:
            raise AssertionError(f"the step compresses nothing:\n{traffic}")
        bounds.append(share_of_dense * traffic.dense_bytes)
    if not bounds:
        raise TypeError("give a bound: `num_bytes` or `share_of_dense`.")
    if not traffic.num_bytes <= min(bounds):
        raise AssertionError(f"the step exceeds its bound of {min(bounds):,.0f} bytes:\n{traffic}")


def _observe(train: Train, optimizer: Any, wrap: Wrap) -> results.Results:
    with jax.default_matmul_precision("highest"):
        return results.collect(train(optimizer, wrap))


def _observe_on_nodes(train: Train, optimizer: Any, on_nodes: Wrap) -> results.Results:
    """Returns the results of a training, and refuses one that has not used `on_nodes`."""
    has_run_on_nodes = False

    def wrap(step: Step) -> Step:
        wrapped = on_nodes(step)

        @functools.wraps(wrapped)
        def run(*arguments: Any, **keywords: Any) -> Any:
            nonlocal has_run_on_nodes
            has_run_on_nodes = True
            return wrapped(*arguments, **keywords)

        return run

    observed = _observe(train, optimizer, wrap)
    if not has_run_on_nodes:
        raise ValueError("`train` never ran a wrapped step; call `jax.jit(wrap(step))` in it.")
    return observed


def _compare(
    actual: results.Results, expected: results.Results, complaint: str, rtol: float, atol: float
) -> None:
    """Compares all results but the states of the optimizers that `actual` has on nodes."""
    __tracebackhide__ = True
    optimizer_states = tuple(
        path.rpartition(STEPS)[0] for path in actual if STEPS in path.split("/")
    )
    actual, expected = (
        {path: x for path, x in each.items() if not path.startswith(optimizer_states)}
        for each in (actual, expected)
    )
    if not expected:
        raise ValueError("`train` must return what is to be compared, such as weights and losses.")
    rtol, atol = results.choose_tolerances(expected, rtol, atol)
    results.assert_close(actual, expected, complaint, rtol=rtol, atol=atol)
