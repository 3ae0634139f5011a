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
from . import movement, results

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
    """Asserts that training under `per_node` reproduces the results of the original training code.

    `train` runs twice: with the `plain` optimizer and an unmodified training step, and with the
    `replacement` optimizer under `per_node`. Both runs use the highest matmul precision. The
    default tolerances allow for differences in summation order over a few float32 updates. The
    returned weights must also agree to within 5% of the distance that training moved them.

    That rule must hold for three quarters of the moved values of each array, and any tolerance that
    you pass is added. Scalars are compared only by `rtol` and `atol`. An array with less than a
    tenth of all values passes if it hardly moves, or moves about equally far in both runs: Adam
    moves some of these, such as attention's key bias, in a direction that depends on rounding
    errors.

    Args:
        train: a function ``train(optimizer, wrap)`` that creates a new model, trains it for a few
            steps with ``jax.jit(wrap(step))``, and returns a pytree of results, such as parameters
            and metrics. If the results include a replaced optimizer's state, it is not compared.
        plain: the original optimizer, or a tuple or dictionary of optimizers.
        replacement: the gossamer optimizer that replaces each optimizer in `plain`, with
            compression disabled (``rate=1``) and not wrapped in `across_nodes`. Use None for an
            optimizer that is not replaced.
        mesh: the device mesh to train on.
        batch: the name or position of the training step's argument that holds the examples; see
            `per_node`.
        batch_axis: the batch dimension of the arrays in `batch`.
        axis_name: the inter-node mesh axis; see `across_nodes`.
        rtol: the relative tolerance for floating-point results. The default is loosened if any
            result is in half precision.
        atol: the absolute tolerance for floating-point results. The default is loosened if any
            result is in half precision.
        **options: additional arguments for `per_node`, such as ``local_batch=True``.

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
    start = movement.Start()
    expected = _observe(train, plain, start.record)
    actual = _observe_on_nodes(train, changed, on_nodes)
    complaint = "training under `per_node` differs from training with the `plain` optimizer"
    _compare(actual, expected, start, complaint, rtol, atol)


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
    """Asserts that the first training step with local steps or gossip matches plain SGD.

    With local steps (including `diloco`) and gossip, each node has a separate copy of the
    parameters, a case that `assert_same_training` with ``rate=1`` does not cover. The copies are
    still equal when the first step begins. The loss and all other results of that step must
    therefore match the original training code, and with SGD the parameters averaged over the nodes
    must receive the same update as in the original code, to within 5% of that update.

    Args:
        train: a function ``train(optimizer, wrap)`` that creates a new model, runs exactly one
            optimizer update with ``jax.jit(wrap(step))``, and returns a pytree of results, such as
            parameters and metrics. It is called with three optimizers, all with a learning rate of
            1: plain SGD, SGD with local steps, and SGD with gossip.
        mesh: the device mesh to train on.
        batch: the name or position of the training step's argument that holds the examples; see
            `per_node`.
        batch_axis: the batch dimension of the arrays in `batch`.
        axis_name: the inter-node mesh axis; see `across_nodes`.
        rtol: the relative tolerance for floating-point results. The default is loosened if any
            result is in half precision.
        atol: the absolute tolerance for floating-point results. The default is loosened if any
            result is in half precision.
        **options: additional arguments for `per_node`, such as ``local_batch=True``.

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
        # In this order, even two nodes have different parameters after the step.
        "gossip": dpsgd(sgd, topology.ring(Nodes(mesh, axis_name).number), order="awc"),
    }
    # With `mean_every=1` the program's weights after the step are the mean model.
    on_nodes = functools.partial(
        per_node, mesh=mesh, batch=batch, batch_axis=batch_axis, **options | {"mean_every": 1}
    )
    start = movement.Start()
    expected = _observe(train, sgd, start.record)
    for name, method in methods.items():
        actual = _observe_on_nodes(train, across_nodes(method, mesh, axis_name), on_nodes)
        for path, num_updates in actual.items():
            if STEPS in path.split("/") and num_updates > 1:
                raise ValueError(
                    f"`train` must take one update, got {num_updates}. Run a single optimizer "
                    "step: after that step the nodes have different parameters, so later results "
                    "cannot match those of standard data-parallel training."
                )
        complaint = f"the first step with {name} differs from the first step with plain SGD"
        _compare(actual, expected, start, complaint, rtol, atol)


def assert_sends_at_most(
    traffic: Traffic, *, num_bytes: float | None = None, share_of_dense: float | None = None
) -> None:
    """Asserts that the bytes a node sends per training step do not exceed a limit.

    The failure message includes the traffic report and the causes of high traffic that it found.

    Args:
        traffic: the result of `measure_traffic` for the training step.
        num_bytes: the limit in bytes.
        share_of_dense: the limit as a fraction of the bytes that an uncompressed gradient
            all-reduce would send, such as 1 / 50.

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
        raise ValueError(
            "`traffic` was measured on a single node, so there is no inter-node traffic to check. "
            "Call `measure_traffic` with a mesh of at least two nodes."
        )
    bounds = [] if num_bytes is None else [num_bytes]
    if share_of_dense is not None:
        if traffic.dense_bytes is None:
            raise AssertionError(
                "cannot check `share_of_dense`, because the training step compresses nothing (it "
                f"uses no gossamer optimizer):\n{traffic}"
            )
        bounds.append(share_of_dense * traffic.dense_bytes)
    if not bounds:
        raise TypeError("give a bound on the traffic by passing `num_bytes` or `share_of_dense`.")
    if not traffic.num_bytes <= min(bounds):
        raise AssertionError(
            f"the traffic per node and training step exceeds the bound of {min(bounds):,.0f} "
            f"bytes:\n{traffic}"
        )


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
        raise ValueError(
            "`train(optimizer, wrap)` never ran a wrapped step, so `per_node` was not tested. Run "
            "the training step as `jax.jit(wrap(step))` inside `train`."
        )
    return observed


def _compare(
    actual: results.Results,
    expected: results.Results,
    start: movement.Start,
    complaint: str,
    rtol: float,
    atol: float,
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
        raise ValueError(
            "`train` must return the results to compare, such as parameters and losses. The state "
            "of a replaced optimizer is not compared."
        )
    relative, absolute = results.choose_tolerances(expected, rtol, atol)
    results.assert_close(actual, expected, complaint, rtol=relative, atol=absolute)
    movement.assert_same_movement(actual, expected, start, complaint, rtol=rtol, atol=atol)
