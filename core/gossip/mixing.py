"""One gossip averaging step on a named axis.

With the mixing matrix W = sum_k w_k P_k of a `Topology`, each permutation P_k is one message of
every learner, and

    (W - I) x = sum_k w_k (P_k x - x).

Where fewer messages do, the weights w_k are each learner's own, see `messages`.

Every sum has one fixed order and every product is rounded before it is added, so in float32 and
float64 ``jax.vmap``, ``jax.shard_map`` and ``jax.pmap`` agree bit for bit, but for the all-reduce
of the complete graph.  The links of an optax chain that exchange anything, see `gossip`, are built
on these functions.
"""

import functools
import itertools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from .. import trees
from ..programs import collective_order
from ..replicas import collectives, savings, surroundings
from ..replicas.buckets import map_once, map_packed
from ..replicas.collectives import share_step
from ..replicas.non_finite import leave_out_bad as leave_out_bad  # released under this path
from ..replicas.reductions import divided_mean, rounded
from ..replicas.surroundings import have_devices
from ..replicas.unmapped import check_own
from ..wire.volume import all_reduce_bytes
from .messages import Message, find_messages
from .mixing_matrix import Exchange, Topology

_FEW = 3  # learners whose complete graph is a ring: a gather sends what a ring does


def pull(
    tree: Any, topology: Topology, step: jax.Array, axis_name: str, *, together: bool = False
) -> Any:
    """What one mixing step adds to each learner's arrays: (W - I) x.

    Learners that agree get exact zeros, and what one neighbor gains the other loses.  Sums run in
    the order of the topology's exchanges.  Learners exchange the dtype of `tree`, one array for
    each exchange with others; a uniform W is one all-reduce instead, which on devices sums in an
    order of its own.

    Args:
        tree: pytree of one learner's arrays x.
        topology: who averages with whom, on as many learners as the axis has positions.
        step: [] int32, the same for all learners; selects the matrix W.
        axis_name: the axis of learners.
        together: whether all arrays are ready at once, so that they may travel as one message, see
            `map_packed`; by default each leaves when it is ready.  The result is the same.

    Returns:
        The pytree (W - I) x, in float32 or better.
    """

    def branch(mixing):
        is_uniform = _is_uniform(mixing, topology.num_learners)
        if is_uniform and _prefers_all_reduce(tree, axis_name):
            return functools.partial(_pull_by_all_reduce, axis_name=axis_name)
        if is_uniform:
            move = functools.partial(_pull_to_mean, axis_name=axis_name)
        else:
            messages = find_messages(mixing)
            move = functools.partial(_pull_to_neighbors, messages=messages, axis_name=axis_name)
        is_packed = together and not is_uniform and have_devices(axis_name)
        if is_packed or collectives.use_gloo(axis_name):
            return functools.partial(map_packed, move, axis_name=axis_name)
        return functools.partial(map_once, move, axis_name=axis_name)

    if surroundings.are_simulated(axis_name) and (table := _list_sources(topology)) is not None:
        return _pull_by_table(tree, topology, table, share_step(step, axis_name), axis_name)
    if not surroundings.are_simulated(axis_name) and trees.count_bytes(tree):
        copies = [_count_copies(tree, mixing, axis_name) for mixing in topology.mixings]
        savings.check_gossip(tree, float(np.mean(copies)), axis_name)
    return choose(branch, topology, step, axis_name)(tree)


def choose(
    build: Callable[[tuple[Exchange, ...]], Callable[..., Any]],
    topology: Topology,
    step: jax.Array,
    axis_name: str,
) -> Callable[..., Any]:
    """The function of a step's mixing: one branch for each distinct mixing of the period.

    Args:
        build: gives the function of a mixing; all of them take and return the same types.
        topology: who averages with whom.
        step: [] int32, the same for all learners.
        axis_name: the axis of learners.
    """
    distinct = list(dict.fromkeys(topology.mixings))  # Compiled once each, however often they come.
    branches = [build(mixing) for mixing in distinct]
    if len(branches) == 1:
        return branches[0]
    collective_order.disable_unsafe_cache(jax.sharding.get_abstract_mesh())
    order = np.array([distinct.index(mixing) for mixing in topology.mixings], np.int32)
    index = jnp.asarray(order)[share_step(step, axis_name) % topology.period]
    return functools.partial(jax.lax.switch, index, branches)


def check_learners(params: Any, num_learners: int, axis_name: str) -> None:
    """Refuses parameters that are no learner's own (`check_own`), and an axis of the wrong size."""
    if isinstance(axis_name, tuple):  # JAX 0.10.2 cannot permute over several axes.
        raise ValueError(
            f"gossip runs over one axis, got `axis_name={axis_name}`. To gossip among all devices, "
            'create a mesh with a single axis, or nest one `dpsgd(..., order="atc")` for each axis.'
        )
    check_own(params, axis_name)
    axis_size = jax.lax.axis_size(axis_name)
    if axis_size != num_learners:
        raise ValueError(
            f"`topology` has {num_learners} replicas, but the axis {axis_name!r} has size "
            f"{axis_size}. Build the topology for {axis_size} replicas."
        )


@functools.cache
def _list_sources(topology: Topology) -> np.ndarray | None:
    """The sources [period, messages, learners] of a graph whose steps differ in nothing else.

    Simulated learners look them up, which spares a branch for each step.  None for other graphs.
    """
    steps = [find_messages(mixing) for mixing in topology.mixings]
    weights = {tuple(message.weights for message in messages) for messages in steps}
    is_uniform = any(_is_uniform(mixing, topology.num_learners) for mixing in topology.mixings)
    if len(set(steps)) == 1 or len(weights) > 1 or is_uniform:
        return None
    return np.array([[message.sources for message in messages] for messages in steps], np.int32)


def _pull_by_table(
    tree: Any, topology: Topology, table: np.ndarray, step: jax.Array, axis_name: str
) -> Any:
    """`pull` of simulated learners, with the sources of `_list_sources`."""
    messages = find_messages(topology.mixings[0])
    sources = jnp.asarray(table)[step % topology.period]

    def move(tree):
        return jax.tree.map(lambda x: _pull_to_neighbors(x, messages, axis_name, sources), tree)

    # Still a branch, as on devices: XLA then fuses, and so rounds, the optimizer alike in both.
    return jax.lax.cond(step >= 0, move, trees.widen, tree)


def _prefers_all_reduce(tree: Any, axis_name: str) -> bool:
    """Whether the exact mean is taken by an all-reduce in float32 or better, not by a gather."""
    num_learners = jax.lax.axis_size(axis_name)
    if surroundings.are_simulated(axis_name):
        return False
    if num_learners > _FEW:
        return True
    # A gather has one round and a fixed order, but between nodes the bytes come first.
    gathered = (num_learners - 1) * trees.count_bytes(tree)
    return surroundings.are_nodes() and _wide_all_reduce_bytes(tree, num_learners) < gathered


def _wide_all_reduce_bytes(tree: Any, num_learners: int) -> float:
    wide_bytes = sum(x.size * max(x.dtype.itemsize, 4) for x in jax.tree.leaves(tree))
    return all_reduce_bytes(wide_bytes, num_learners)


def _count_copies(tree: Any, mixing: tuple[Exchange, ...], axis_name: str) -> float:
    """Counts what a learner sends in a step, on average, in units of the size of `tree`."""
    num_learners = jax.lax.axis_size(axis_name)
    if _is_uniform(mixing, num_learners) and _prefers_all_reduce(tree, axis_name):
        return _wide_all_reduce_bytes(tree, num_learners) / trees.count_bytes(tree)
    receivers = np.arange(num_learners)
    return sum(float(np.mean(receivers != x.sources)) for x in find_messages(mixing))


def _is_uniform(mixing: tuple[Exchange, ...], num_learners: int) -> bool:
    """Whether a step gives every learner the exact mean: all entries of W are 1/n."""
    matrix = Topology(num_learners, (mixing,)).matrix()
    return np.allclose(matrix, 1.0 / num_learners, rtol=1e-12)


@functools.partial(jax.jit, static_argnames=("messages", "axis_name"))  # traced once for a shape
def _pull_to_neighbors(
    x: jax.Array, messages: tuple[Message, ...], axis_name: str, sources: jax.Array | None = None
) -> jax.Array:
    """sum_k w_k (x[sources_k] - x), the messages of equal weights summed first.

    Simulated learners may take other `sources`, [messages, learners], than those of the messages.
    """
    wide = jnp.promote_types(x.dtype, jnp.float32)
    if sources is None:
        received = [collectives.receive(x, message.sources, axis_name) for message in messages]
    else:
        gathered = jax.lax.all_gather(x, axis_name)
        received = [gathered[row[jax.lax.axis_index(axis_name)]] for row in sources]
    terms = []
    pairs = zip(messages, received, strict=True)
    for weights, group in itertools.groupby(pairs, key=lambda pair: pair[0].weights):
        differences = [other.astype(wide) - x.astype(wide) for _, other in group]
        weight = weights[0]
        if len(set(weights)) > 1:
            weight = jnp.asarray(weights, wide)[jax.lax.axis_index(axis_name)]
        terms.append(rounded(weight * functools.reduce(jnp.add, differences)))
    return functools.reduce(jnp.add, terms) if terms else jnp.zeros_like(x, wide)


def _pull_by_all_reduce(tree: Any, axis_name: str) -> Any:
    """mean_j x_j - x_i on devices; a sum of half precision would round by more than a step."""
    wide = trees.widen(tree)
    return jax.tree.map(jnp.subtract, divided_mean(wide, axis_name), wide)


@functools.partial(jax.jit, static_argnames="axis_name")
def _pull_to_mean(x: jax.Array, axis_name: str) -> jax.Array:
    """mean_j x_j - x_i of few or simulated learners, gathered and summed in their order."""
    wide = jnp.promote_types(x.dtype, jnp.float32)
    if not surroundings.are_simulated(axis_name) and not have_devices(axis_name):
        first, *others = (other.astype(wide) for other in _receive_all(x, axis_name))
        total = sum((other - first for other in others), jnp.zeros_like(first))
        return first + rounded(total / (1 + len(others))) - x.astype(wide)
    gathered = collectives.all_gather(x, axis_name)  # [num_learners, ...]
    first = gathered[0].astype(wide)
    # A loop: XLA would compute a sum of n terms anew for every learner that `vmap` simulates. It
    # starts from zeros that vary over the learners, as the type checks of `shard_map` ask.
    total, _ = jax.lax.scan(
        lambda total, other: (total + (other.astype(wide) - first), None), first - first, gathered
    )
    return first + rounded(total / len(gathered)) - x.astype(wide)


def _receive_all(x: jax.Array, axis_name: str) -> list[jax.Array]:
    """The arrays of all learners in their order, each sharded inside a learner as `x` is.

    For an all-gather, XLA would first give the whole array to each device, and all would send it.
    """
    n, own = jax.lax.axis_size(axis_name), jax.lax.axis_index(axis_name)
    by_distance = [x]
    for distance in range(1, n):
        sources = tuple((i + distance) % n for i in range(n))
        by_distance.append(collectives.receive(x, sources, axis_name))
    return [jax.lax.select_n((learner - own) % n, *by_distance) for learner in range(n)]
