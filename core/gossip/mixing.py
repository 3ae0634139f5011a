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
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from .. import shared_devices
from ..programs import collective_order
from ..wire.volume import all_reduce_bytes
from . import collectives, frozen, savings, shards, surroundings
from .messages import Message, find_messages
from .mixing_matrix import Exchange, Topology
from .surroundings import have_devices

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
    if not surroundings.are_simulated(axis_name) and savings.count_bytes(tree):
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


def share_step(step: jax.Array, axis_name: str) -> jax.Array:
    """The step counter, known to be the same for all learners; it sends nothing.

    All learners count the same steps.  Their maximum is unbatched under ``jax.vmap``, which would
    otherwise compute every step-dependent branch for every learner.
    """
    if shared_devices.are_shared():
        step = jax.lax.pmax(step, shared_devices.LOCAL_AXIS)
    return jax.lax.pmax(step, axis_name) if surroundings.are_simulated(axis_name) else step


def mean_over_learners(tree: Any, axis_name: str, dtype: Any = None, groups: Any = None) -> Any:
    """The mean over the learners, sent in `dtype`; in float16 a sum would overflow before it."""

    def mean(x: jax.Array) -> jax.Array:
        sent = x.dtype if dtype is None else dtype
        number = len(groups[0]) if groups else jax.lax.axis_size(axis_name)
        if jnp.dtype(sent) == jnp.float16:
            return total((x / number).astype(sent)).astype(x.dtype)
        return (total(x.astype(sent)) / number).astype(x.dtype)

    def total(x: jax.Array) -> jax.Array:
        if groups is None:
            return collectives.psum(x, axis_name)
        return jax.lax.psum(x, axis_name, axis_index_groups=groups)

    if collectives.use_gloo(axis_name):  # where each array would wait for round trips of its own
        return _map_vectors(mean, tree)
    return jax.tree.map(mean, tree)


def packed_mean(tree: Any, axis_name: str) -> Any:
    """Averages many small arrays as one message, of which each device of a learner sends a part."""
    if shards.inner_axes(axis_name):
        mean = functools.partial(mean_over_learners, axis_name=axis_name)
        return _map_vectors(lambda x: shards.map_divided(mean, x, axis_name), tree)
    if not have_devices(axis_name) or collectives.use_gloo(axis_name):  # which packs any mean
        return mean_over_learners(tree, axis_name)
    return _map_vectors(lambda x: mean_over_learners(x, axis_name), tree)


def divided_mean(tree: Any, axis_name: str, dtype: Any = None) -> Any:
    """`mean_over_learners`, of which no two devices of a node send the same element."""
    mean = functools.partial(mean_over_learners, axis_name=axis_name, dtype=dtype)
    return map_once(mean, tree, axis_name) if shards.inner_axes(axis_name) else mean(tree)


def map_once(move: Callable[[jax.Array], jax.Array], tree: Any, axis_name: str) -> Any:
    """``jax.tree.map`` of an elementwise exchange, for which each element leaves a node once.

    `across_nodes` divides most arrays among the devices of a node. Those that are too small for
    that, or of odd shapes, are joined here into one vector, of which each device moves a part.
    """
    axes = shards.inner_axes(axis_name)
    if not axes or not surroundings.are_nodes():
        return jax.tree.map(move, tree)
    leaves, structure = jax.tree.flatten(tree)
    undivided = [None if shards.is_divided_alone(x, axes) else x for x in leaves]
    moved = _map_vectors(lambda vector: shards.map_divided(move, vector, axis_name), undivided)
    return structure.unflatten(
        move(x) if result is None else result for x, result in zip(leaves, moved, strict=True)
    )


def rounded(x: jax.Array) -> jax.Array:
    """The value x, rounded to its dtype.

    XLA may contract a product and a following sum to one operation with a single rounding; whether
    it does depends on its fusions, which differ between engines.  A selection keeps the two apart.
    """
    return jnp.where(jnp.isnan(x), jnp.nan, x)


def leave_out_bad(updates: Any) -> Any:
    """Updates of one learner, or zeros if any of them is not finite.

    What learners exchange passes through it, so that one learner's bad batch harms nobody: its
    gradient counts as zero in that step, and its weights still take part in the averages.
    """
    # Frozen arrays decide nothing, so that their gradients need not even be computed.
    whole = frozen.where(lambda x: jnp.where(jnp.isfinite(x), x, 0), updates)
    updates = frozen.hide(updates)
    # x - x is zero, or else NaN. A sum needs no array of flags, and compiles to fewer kernels.
    finite = jnp.array([jnp.isfinite(jnp.sum(x - x)) for x in jax.tree.leaves(updates)], bool)

    # On a CPU XLA would fuse anything but a loop with each array's selection, and recompile it. It
    # starts from a value that varies over the learners, as the type checks of `shard_map` ask.
    def in_turn(finite: jax.Array) -> jax.Array:
        first = jnp.all(finite[:1])
        return jax.lax.scan(lambda so_far, leaf: (so_far & leaf, None), first, finite)[0]

    is_good = jax.lax.platform_dependent(finite, cpu=in_turn, default=jnp.all)
    # A zero that XLA does not know: for GPUs it would store a constant one, as large as `updates`.
    updates = jax.tree.map(lambda x: jnp.where(is_good, x, is_good.astype(x.dtype)), updates)
    return frozen.put_back(updates, whole)


def map_packed(
    move: Callable[[jax.Array], jax.Array], tree: Any, axis_name: str | None = None
) -> Any:
    """``jax.tree.map`` of an elementwise function over vectors, one for all arrays of a dtype.

    Messages have latency, and compilers allow only a few in flight, XLA for TPU five: sent one by
    one, most arrays of a model would leave after the gradient is done.  Simulated learners send
    nothing, so their arrays are not packed, which would cost a copy and compile time.

    Args:
        move: function of a vector; what it gives may have further axes before that of the vector.
        tree: pytree of arrays.
        axis_name: the axis of learners; None packs in any case.

    Returns:
        A pytree like `tree`; axes that `move` has added stand first in each array.
    """
    if axis_name is not None and not have_devices(axis_name):
        return jax.tree.map(lambda leaf: _unpack(move(leaf.ravel()), leaf.shape), tree)
    return _map_vectors(move, tree)


def _map_vectors(move: Callable[[jax.Array], jax.Array], tree: Any) -> Any:
    """Applies `move` once for each dtype, to all leaves of that dtype joined into one vector."""
    leaves, structure = jax.tree.flatten(tree)
    moved = list(leaves)
    for dtype in dict.fromkeys(leaf.dtype for leaf in leaves):
        group = [i for i, leaf in enumerate(leaves) if leaf.dtype == dtype]
        vector = move(jnp.concatenate([leaves[i].ravel() for i in group]))
        for i, part in zip(group, split(vector, [leaves[i].shape for i in group]), strict=True):
            moved[i] = part
    return structure.unflatten(moved)


def split(vector: jax.Array, shapes: list[tuple[int, ...]]) -> list[jax.Array]:
    """Cuts the last axis of a packed vector into arrays of these shapes."""
    if len(shapes) == 1:
        return [_unpack(vector, shapes[0])]
    sizes = [math.prod(shape) for shape in shapes]
    starts = np.cumsum([0, *sizes[:-1]], dtype=np.int64)

    def at_known_offsets(vector: jax.Array) -> list[jax.Array]:
        return jnp.split(vector, starts[1:], axis=-1)

    if sum(sizes) > np.iinfo(np.int32).max:  # more than the offsets below can count
        return list(map(_unpack, at_known_offsets(vector), shapes))
    starts = starts.astype(np.uint32)

    # XLA for CPUs fuses a slice with what follows, and compiles that anew for each offset that it
    # knows. Offsets that come out of a branch are unknown to it, so equal layers share kernels.
    # A vector of zeros may be cut anywhere; the product keeps XLA from dissolving the branch.
    def at_unknown_offsets(vector: jax.Array) -> list[jax.Array]:
        is_nonzero = (vector != 0).any()  # `vector.any()` would ignore imaginary parts
        vector, offsets = jax.lax.cond(
            is_nonzero, lambda x: (x, list(starts)), lambda x: (x * x, list(0 * starts)), vector
        )
        cut = functools.partial(jax.lax.dynamic_slice_in_dim, vector, axis=vector.ndim - 1)
        return list(map(cut, offsets, sizes))

    parts = jax.lax.platform_dependent(vector, cpu=at_unknown_offsets, default=at_known_offsets)
    return list(map(_unpack, parts, shapes))


def _unpack(vector: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    return vector.reshape(*vector.shape[:-1], *shape)


def check_learners(params: Any, num_learners: int, axis_name: str) -> None:
    """Refuses parameters that are no learner's own, and an axis of the wrong size.

    Under ``jax.shard_map`` with its type checks, ``check_vma=True``, the gradient with respect to
    parameters that all devices share is silently the sum over the devices.  Those checks' types
    reveal which arrays are shared; without them gradients are local, and nothing is refused.
    """
    check_own(params, axis_name)
    axis_size = jax.lax.axis_size(axis_name)
    if axis_size != num_learners:
        raise ValueError(
            f"`topology` must have one learner for each position on the axis {axis_name!r}: got "
            f"{num_learners} learners on an axis of size {axis_size}; build the topology for "
            f"{axis_size} learners."
        )


def check_own(params: Any, axis_name: str) -> None:
    """Refuses parameters that the learners share, see `check_learners`, and missing learners."""
    surroundings.check(axis_name)
    if not _varies(jax.lax.axis_index(axis_name), axis_name):
        return  # Not even the position varies, hence types are not checked.
    for path, leaf in jax.tree_util.tree_leaves_with_path(params):
        if not _varies(leaf, axis_name):
            raise ValueError(
                f"`params` must be each learner's own, got an array at "
                f"{jax.tree_util.keystr(path) or 'the root'} that all positions on the axis "
                f"{axis_name!r} share; its gradient under jax.shard_map with check_vma=True is the "
                "sum over the learners. Give parameters a leading axis of learners, or take "
                f'gradients at jax.lax.pcast(params, "{axis_name}", to="varying"), or use '
                "`learners.parallelize`."
            )


def _varies(x: Any, axis_name: str) -> bool:
    return axis_name in jax.typeof(x).manual_axis_type.varying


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

    def never(tree):
        return jax.tree.map(lambda x: x.astype(jnp.promote_types(x.dtype, jnp.float32)), tree)

    # Still a branch, as on devices: XLA then fuses, and so rounds, the optimizer alike in both.
    return jax.lax.cond(step >= 0, move, never, tree)


def _prefers_all_reduce(tree: Any, axis_name: str) -> bool:
    """Whether the exact mean is taken by an all-reduce in float32 or better, not by a gather."""
    num_learners = jax.lax.axis_size(axis_name)
    if surroundings.are_simulated(axis_name):
        return False
    if num_learners > _FEW:
        return True
    # A gather has one round and a fixed order, but between nodes the bytes come first.
    gathered = (num_learners - 1) * savings.count_bytes(tree)
    return surroundings.are_nodes() and _wide_all_reduce_bytes(tree, num_learners) < gathered


def _wide_all_reduce_bytes(tree: Any, num_learners: int) -> float:
    wide_bytes = sum(x.size * max(x.dtype.itemsize, 4) for x in jax.tree.leaves(tree))
    return all_reduce_bytes(wide_bytes, num_learners)


def _count_copies(tree: Any, mixing: tuple[Exchange, ...], axis_name: str) -> float:
    """Counts what a learner sends in a step, on average, in units of the size of `tree`."""
    num_learners = jax.lax.axis_size(axis_name)
    if _is_uniform(mixing, num_learners) and _prefers_all_reduce(tree, axis_name):
        return _wide_all_reduce_bytes(tree, num_learners) / savings.count_bytes(tree)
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
    wide = jax.tree.map(lambda x: x.astype(jnp.promote_types(x.dtype, jnp.float32)), tree)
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
