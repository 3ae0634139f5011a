"""Computes one step of gossip averaging over a named axis. The transforms in `gossip` call this.

Gossip replaces the replicas' parameters x by W x, where W is the mixing matrix of a `Topology`.
W is a weighted sum of permutation matrices, W = sum_k w_k P_k, so the parameters change by

    (W - I) x = sum_k w_k (P_k x - x).

Each permutation P_k costs one message per replica. On irregular graphs, fewer messages suffice if
the weight w_k may differ between the receivers; see `messages`.

Sums have a fixed order, and products are rounded before they are added. In float32 and float64,
``jax.vmap``, ``jax.shard_map`` and ``jax.pmap`` therefore give bit-identical results. The exception
is the complete graph, whose all-reduce sums in an order that XLA chooses.

A replica is called a learner in identifiers. Replicas are "simulated" if their axis is one of
``jax.vmap``, in which case they share a device and send nothing.

`are_nodes` tests for that, and `have_devices` for exactly one device per replica. A pull is the
change (W - I) x, and a `mixing` is one W, as pairs (sources, weight) in which replica i receives
from ``sources[i]``. `rounded` returns its argument, but keeps XLA from fusing a multiplication with
the following addition. `divided_mean` is an all-reduce mean in which the devices of a node send
different elements. `trees.widen` casts to at least float32.
"""

import functools
import itertools
import operator
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ..jax_tools import trees
from ..replicas import collectives, savings, surroundings
from ..replicas.buckets import map_once, map_packed, map_small_packed
from ..replicas.collectives import share_step
from ..replicas.non_finite import leave_out_bad as leave_out_bad  # released under this path
from ..replicas.reductions import divided_mean, rounded
from ..replicas.surroundings import have_devices
from ..replicas.unmapped import check_own
from ..wire.ring import all_reduce_bytes
from .messages import Message, find_messages
from .mixing_matrix import Exchange, Topology

# With up to three replicas, the complete graph is a ring, so an all-gather sends no more than
# gossip on a ring does. With more replicas, an all-reduce is cheaper.
_MAX_REPLICAS_FOR_GATHER = 3


def pull(
    tree: Any, topology: Topology, step: jax.Array, axis_name: str, *, together: bool = False
) -> Any:
    """Returns (W - I) x, the change that one gossip step makes to this replica's arrays.

    The change is exactly zero if all replicas hold the same values, and the changes sum to zero
    over the replicas. Each message has the dtype of `tree`. If W averages all replicas uniformly,
    one all-reduce or all-gather replaces the messages between neighbors.

    Args:
        tree: the pytree x of this replica's arrays.
        topology: the communication graph. Its number of replicas must equal the size of the axis.
        step: the step number, an int32 scalar that is equal on all replicas. It selects the matrix
            W of a time-varying topology.
        axis_name: the name of the replica axis.
        together: whether to pack all arrays into one message. By default, only small arrays share
            one, which saves a copy of the large ones. The result is the same.

    Returns:
        The pytree (W - I) x, in at least float32.
    """
    if surroundings.are_simulated(axis_name):
        # A lookup of each step's senders, where possible, saves compiling one branch per matrix.
        table = _tabulate_senders(topology)
        if table is not None:
            return _pull_by_table(tree, topology, table, share_step(step, axis_name), axis_name)
    elif trees.count_bytes(tree):
        # Tell the user if this topology sends at least as much as all-reducing the gradients would.
        copies = [_count_copies(tree, mixing, axis_name) for mixing in topology.mixings]
        savings.check_gossip(tree, float(np.mean(copies)), axis_name)

    def build_branch(mixing):
        return _build_pull(mixing, topology.num_learners, tree, axis_name, together=together)

    pull_of_this_step = choose(build_branch, topology, step, axis_name)
    return pull_of_this_step(tree)


def _build_pull(
    mixing: tuple[Exchange, ...], num_learners: int, tree: Any, axis_name: str, *, together: bool
) -> Callable[[Any], Any]:
    """Returns the function that maps a pytree x like `tree` to (W - I) x, for one matrix W.

    It chooses the collective that suits W, and then how the arrays are packed into messages.
    `together` asks for a single message to each neighbor.
    """
    is_uniform = _is_uniform(mixing, num_learners)  # W computes the mean of all replicas.
    if is_uniform and _prefers_all_reduce(tree, axis_name):
        return functools.partial(_pull_by_all_reduce, axis_name=axis_name)
    if is_uniform:
        pull_array = functools.partial(_pull_to_mean, axis_name=axis_name)
    else:
        messages = find_messages(mixing)
        pull_array = functools.partial(_pull_to_neighbors, messages=messages, axis_name=axis_name)

    # All arrays share a message on request, and between CPU processes, where latency is high.
    packs_on_request = together and not is_uniform and have_devices(axis_name)
    if packs_on_request or collectives.use_gloo(axis_name):
        return functools.partial(map_packed, pull_array, axis_name=axis_name)
    if have_devices(axis_name):  # Only small arrays share one, which saves copying the large ones.
        return functools.partial(map_small_packed, pull_array)
    # Array by array; if a replica has several devices, no two of them send the same element.
    return functools.partial(map_once, pull_array, axis_name=axis_name)


def choose(
    build: Callable[[tuple[Exchange, ...]], Callable[..., Any]],
    topology: Topology,
    step: jax.Array,
    axis_name: str,
) -> Callable[..., Any]:
    """Returns a function that runs the code for the mixing matrix of the current step.

    A time-varying topology cycles through several matrices. Each distinct matrix becomes a branch
    of a ``jax.lax.switch``.

    Args:
        build: a function that returns the branch for one mixing matrix. All branches must accept
            and return the same types.
        topology: the communication graph.
        step: the step number, an int32 scalar that is equal on all replicas.
        axis_name: the name of the replica axis.
    """
    # A matrix that occurs several times in the cycle is compiled only once.
    distinct = list(dict.fromkeys(topology.mixings))
    branches = [build(mixing) for mixing in distinct]
    if len(branches) == 1:
        return branches[0]
    # The cycle of matrices A, B, A has the branches 0, 1, 0.
    branch_of_step = np.array([distinct.index(mixing) for mixing in topology.mixings], np.int32)
    # Under `jax.vmap`, `share_step` makes the index unbatched, so that only one branch runs.
    index = jnp.asarray(branch_of_step)[share_step(step, axis_name) % topology.period]
    return functools.partial(jax.lax.switch, index, branches)


def check_learners(params: Any, num_learners: int, axis_name: str) -> None:
    """Raises unless the axis has `num_learners` replicas, each with its own copy of `params`."""
    if isinstance(axis_name, tuple):  # `jax.vmap` cannot permute over several axes.
        raise ValueError(
            f"gossip runs over one axis, got `axis_name={axis_name}`. To gossip among all devices, "
            "create a mesh with a single axis, or nest one `dpsgd` for each axis."
        )
    check_own(params, axis_name)
    axis_size = jax.lax.axis_size(axis_name)
    if axis_size != num_learners:
        raise ValueError(
            f"`topology` has {num_learners} replicas, but the axis {axis_name!r} has size "
            f"{axis_size}. Build the topology for {axis_size} replicas."
        )


@functools.cache
def _tabulate_senders(topology: Topology) -> np.ndarray | None:
    """Returns a table [period, messages, replicas] of whom each replica receives from.

    Simulated replicas index this table by the step, which avoids compiling one branch per mixing
    matrix. For ``one_peer_exponential(4)`` it is ``[[[1, 2, 3, 0]], [[2, 3, 0, 1]]]``: in step 1,
    replica 0 receives its one message from replica 2. Returns None where a table is of no use.
    """
    messages_by_step = [find_messages(mixing) for mixing in topology.mixings]
    distinct_weights = {
        tuple(message.weights for message in messages) for messages in messages_by_step
    }
    is_static = len(set(messages_by_step)) == 1  # There is only one branch anyway.
    weights_vary = len(distinct_weights) > 1  # The table holds no weights.
    # A step that averages all replicas is not computed from messages.
    has_global_mean = any(_is_uniform(mixing, topology.num_learners) for mixing in topology.mixings)
    if is_static or weights_vary or has_global_mean:
        return None
    senders = [[message.sources for message in messages] for messages in messages_by_step]
    return np.array(senders, np.int32)


def _pull_by_table(
    tree: Any, topology: Topology, table: np.ndarray, step: jax.Array, axis_name: str
) -> Any:
    """Computes (W - I) x for simulated replicas, looking up this step's senders in `table`.

    `table` has the shape [period, messages, replicas]. All steps have the same mixing weights.
    """
    messages = find_messages(topology.mixings[0])  # Only their weights are used.
    sources = jnp.asarray(table)[step % topology.period]

    def pull_tree(tree):
        return jax.tree.map(lambda x: _pull_to_neighbors(x, messages, axis_name, sources), tree)

    # Simulation must give the same bits as devices, where this code runs inside a switch, which XLA
    # does not fuse with the optimizer. A `cond` has the same effect. Its condition is always true;
    # the other branch never runs, and only has to return the same types.
    return jax.lax.cond(step >= 0, pull_tree, trees.widen, tree)


def _prefers_all_reduce(tree: Any, axis_name: str) -> bool:
    """Returns whether to average all replicas with an all-reduce instead of an all-gather."""
    num_learners = jax.lax.axis_size(axis_name)
    if surroundings.are_simulated(axis_name):
        return False
    if num_learners > _MAX_REPLICAS_FOR_GATHER:
        return True
    # An all-gather needs only one round trip, and lets us sum in a fixed order. Under
    # `across_nodes`, bandwidth is low, so the all-reduce is used whenever it sends fewer bytes.
    gather_bytes = (num_learners - 1) * trees.count_bytes(tree)
    return surroundings.are_nodes() and _wide_all_reduce_bytes(tree, num_learners) < gather_bytes


def _wide_all_reduce_bytes(tree: Any, num_learners: int) -> float:
    """Returns the bytes that a replica sends in an all-reduce of `tree` in at least float32."""
    wide_bytes = sum(x.size * max(x.dtype.itemsize, 4) for x in jax.tree.leaves(tree))
    return all_reduce_bytes(wide_bytes, num_learners)


def _count_copies(tree: Any, mixing: tuple[Exchange, ...], axis_name: str) -> float:
    """Returns how many copies of `tree` the average replica sends in a step with this matrix."""
    num_learners = jax.lax.axis_size(axis_name)
    if _is_uniform(mixing, num_learners) and _prefers_all_reduce(tree, axis_name):
        return _wide_all_reduce_bytes(tree, num_learners) / trees.count_bytes(tree)
    receivers = np.arange(num_learners)
    # A message costs one copy per replica, except for those that are their own source.
    shares_sending = [np.mean(receivers != message.sources) for message in find_messages(mixing)]
    return sum(map(float, shares_sending))


def _is_uniform(mixing: tuple[Exchange, ...], num_learners: int) -> bool:
    """Returns whether all entries of W are 1/n, so that every replica gets the global mean."""
    matrix = Topology(num_learners, (mixing,)).matrix()
    return np.allclose(matrix, 1.0 / num_learners, rtol=1e-12)


# With `jit`, arrays of equal shape share one trace.
@functools.partial(jax.jit, static_argnames=("messages", "axis_name"))
def _pull_to_neighbors(
    x: jax.Array, messages: tuple[Message, ...], axis_name: str, sources: jax.Array | None = None
) -> jax.Array:
    """Returns sum_j W_ij (x_j - x_i) for one array `x` of this replica i, in at least float32.

    Each of the `messages` names every replica's sender j, and the weight W_ij of every receiver.
    Consecutive messages with equal weights share a multiplication: a ring computes
    (1/3) ((left - x) + (right - x)). For simulated replicas, `sources`, a traced array
    [messages, replicas], can override the senders.
    """
    dtype = jnp.promote_types(x.dtype, jnp.float32)
    if sources is None:
        received = [collectives.receive(x, message.sources, axis_name) for message in messages]
    else:  # `ppermute` needs static senders, so gather all replicas' arrays and index them.
        all_x = jax.lax.all_gather(x, axis_name)
        received = [all_x[senders[jax.lax.axis_index(axis_name)]] for senders in sources]

    terms = []
    weighted = [(message.weights, x_j) for message, x_j in zip(messages, received, strict=True)]
    for weight_by_receiver, group in itertools.groupby(weighted, key=operator.itemgetter(0)):
        differences = [x_j.astype(dtype) - x.astype(dtype) for _, x_j in group]
        if len(set(weight_by_receiver)) == 1:
            weight = weight_by_receiver[0]
        else:
            weight = jnp.asarray(weight_by_receiver, dtype)[jax.lax.axis_index(axis_name)]
        terms.append(rounded(weight * functools.reduce(jnp.add, differences)))
    if not terms:  # W is the identity.
        return jnp.zeros_like(x, dtype)
    return functools.reduce(jnp.add, terms)


def _pull_by_all_reduce(tree: Any, axis_name: str) -> Any:
    """Returns the mean over all replicas minus this replica's values, using an all-reduce."""
    # In half precision, the rounding error of the sum could exceed the optimizer's update.
    wide = trees.widen(tree)
    return jax.tree.map(jnp.subtract, divided_mean(wide, axis_name), wide)


@functools.partial(jax.jit, static_argnames="axis_name")
def _pull_to_mean(x: jax.Array, axis_name: str) -> jax.Array:
    """Returns the mean over all replicas minus this replica's `x`, using an all-gather.

    The mean is computed as x_0 + sum_j (x_j - x_0) / n, in a fixed order. Unlike sum_j x_j / n,
    that has no rounding error if all replicas hold the same values, so the result is exactly zero.
    """
    dtype = jnp.promote_types(x.dtype, jnp.float32)
    is_sharded = not surroundings.are_simulated(axis_name) and not have_devices(axis_name)
    if is_sharded:  # An all-gather would unshard `x`, so permutations collect the arrays instead.
        x_0, *others = (x_j.astype(dtype) for x_j in _receive_all(x, axis_name))
        total = sum((x_j - x_0 for x_j in others), jnp.zeros_like(x_0))
    else:
        all_x = collectives.all_gather(x, axis_name)  # [num_learners, ...]
        x_0 = all_x[0].astype(dtype)

        def add_difference(total, x_j):
            return total + (x_j.astype(dtype) - x_0), None

        # `shard_map` requires a carry that varies over the replica axis, unlike constant zeros.
        zeros = x_0 - x_0
        # With an unrolled sum, XLA would repeat all n additions for each replica under `vmap`.
        total, _ = jax.lax.scan(add_difference, zeros, all_x)
    mean = x_0 + rounded(total / jax.lax.axis_size(axis_name))
    return mean - x.astype(dtype)


def _receive_all(x: jax.Array, axis_name: str) -> list[jax.Array]:
    """Returns every replica's `x`, ordered by replica index and sharded like the local `x`.

    This replaces an all-gather if a replica spans several devices. For an all-gather, XLA would
    first unshard `x`, and every device would then send the entire array between nodes.
    """
    n, own_index = jax.lax.axis_size(axis_name), jax.lax.axis_index(axis_name)
    by_distance = [x]  # Entry d comes from replica (own_index + d) % n.
    for distance in range(1, n):
        sources = tuple((i + distance) % n for i in range(n))
        by_distance.append(collectives.receive(x, sources, axis_name))
    # Replica 1 of 3 holds (x_1, x_2, x_0), so it finds x_0 at distance 2. `own_index` is traced and
    # cannot index a list, so `select_n` picks the entry.
    return [jax.lax.select_n((replica - own_index) % n, *by_distance) for replica in range(n)]
