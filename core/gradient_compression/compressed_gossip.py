"""Gossip that sends compressed weights: CHOCO-SGD.

What compression leaves out would be lost if learners averaged what they receive.  So every learner
keeps a public copy p_i of its weights, which its neighbors can follow, and sends the compressed
difference to it only:

    y_i = x_i + u_i                             the local update
    q_i = C(y_i - p_i),    p_i <- p_i + q_i     what travels
    x_i = y_i + g sum_j W_ij (p_j - p_i)        the average, of public copies

The sum over neighbors is kept up to date by the q_j that arrive.  Over all learners it is zero, so
the mean of the weights moves as without compression.  A state has twice the size of the weights.
A graph that changes needs such a state for each of its matrices W, since only the neighbors of that
matrix follow the copy.

References:
    A. Koloskova, S. U. Stich, M. Jaggi, "Decentralized Stochastic Optimization and Gossip
        Algorithms with Compressed Communication", 2019, arXiv:1902.00340.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ..gossip import mixing
from ..gossip.messages import Message, find_messages
from ..gossip.mixing_matrix import Topology
from ..jax_tools import trees
from ..kernels import integers
from ..replicas import (
    buckets,
    collectives,
    first_weights,
    non_finite,
    savings,
    shards,
    surroundings,
    unmapped,
)
from .selection import CHUNKWISE, Selection

# The `pull` of a state that has taken no step, which counts as zero. States have no other field
# that could tell; this one is far below any difference of weights, and exact in float32.
_UNUSED = 2.0**-126


class Code(NamedTuple):
    """A lossy encoding of an array in fewer bytes."""

    encode: Callable[[jax.Array], Any]
    """x -> pytree of arrays"""
    decode: Callable[[Any, jax.Array], jax.Array]
    """(what `encode` gave, an array like x) -> about x"""


class _LaggingCode(Code):
    """A code that leaves most elements for later. It still unpacks into two."""

    lag: float  # exchanges for which an element may have to wait until it is sent


def _with_lag(code: Code, lag: float) -> Code:
    lagging = _LaggingCode(*code)
    lagging.lag = lag
    return lagging


class CompressedState(NamedTuple):
    """State of `compressed_mix`."""

    public: Any  # p, shapes of the parameters, float32 or better
    pull: Any  # sum_j W_ij (p_j - p_i), of the same shapes and dtypes as `public`


class ChangingState(NamedTuple):
    """State of `compressed_mix` on a graph that changes."""

    step: jax.Array  # [] int32: number of updates so far; selects the mixing matrix
    copies: tuple[CompressedState, ...]  # one for each distinct matrix of the period


def few_bits(bits: int = 8) -> Code:
    """A code for `compressed_mix`: integers of 2, 3, 4 or 8 bits, with one scale for each array.

    Example:
        >>> from gossamer.core.gradient_compression.compressed_gossip import few_bits
        >>> packed, unit = few_bits(4).encode(jnp.arange(8.0))
        >>> packed.nbytes, float(unit)
        (4, 1.0)
    """
    if bits not in integers.BITS:
        raise ValueError(f"`bits` must be one of {integers.BITS}, got {bits}.")
    most = 2 ** (bits - 1) - 1

    def encode(x):
        trees.refuse_complex(x, "`few_bits`")
        unit = jnp.max(jnp.abs(x), initial=0.0) / most
        codes = jnp.round(x / jnp.where(unit > 0, unit, 1)).reshape(-1)
        return integers.pack(codes, bits, axis=0), unit

    def decode(message, like):
        codes, unit = message
        return unit * integers.unpack(codes, bits, (like.size,), axis=0).reshape(like.shape)

    # Two bits round all but the largest changes to zero, and are as stable as one element of four.
    return _with_lag(Code(encode, decode), 3.0 if bits == 2 else 0.0)


def largest(rate: float, selection: Selection = CHUNKWISE) -> Code:
    """A code for `compressed_mix`: the largest of every `rate` elements, with their positions.

    Example:
        >>> from gossamer.core.gradient_compression.compressed_gossip import largest
        >>> code, change = largest(4), jnp.array([1.0, -5.0, 3.0, 2.0])
        >>> code.decode(code.encode(change), change).tolist()
        [0.0, -5.0, 0.0, 0.0]
    """

    def encode(x):
        names = selection.choose(x, rate)
        return names, x.reshape(-1)[selection.locate(names, x.size, rate)]

    def decode(message, like):
        names, values = message
        where = selection.locate(names, like.size, rate)
        return jnp.zeros(like.size, like.dtype).at[where].set(values).reshape(like.shape)

    return _with_lag(Code(encode, decode), rate - 1)


def compressed_mix(
    topology: Topology, code: Code, *, rate: float = 1.0, axis_name: str | None = "learner"
) -> optax.GradientTransformationExtraArgs:
    """Averages the weights of neighbors by compressed messages; last in an optax chain.

    Start all learners from identical parameters.

    Args:
        topology: who averages with whom. The state holds two copies of the weights for each of its
            distinct matrices: 2 for a ring, 6 for `topology.one_peer_exponential` of eight.
        code: how weights are sent, such as `few_bits(4)` or `largest(100)`.
        rate: g in (0, 1]: how far a learner goes towards its neighbors, at most. `largest` and two
            bits limit it to what is stable, `largest(100)` on a ring to 0.02.
        axis_name: the axis of learners; None for a single learner, where this is the identity.

    Example:
        >>> from gossamer.core.gradient_compression import compressed_gossip
        >>> code = compressed_gossip.few_bits(4)
        >>> average = compressed_gossip.compressed_mix(gossamer.topology.ring(8), code)
        >>> optimizer = optax.chain(optax.adam(1e-3), average)
    """
    if not 0.0 < rate <= 1.0:
        raise ValueError(f"`rate` must be above 0 and at most 1, got {rate}.")
    matrices = list(dict.fromkeys(topology.mixings))
    # Learners that move towards stale copies overshoot. In simulations of rings, pairs and complete
    # graphs they agree at this limit, and begin to diverge at 1.5 times as much.
    lag = code.lag if isinstance(code, _LaggingCode) else 0.0
    lag *= len(matrices)  # a copy is updated only in the steps of its own matrix
    rate = min(rate, 2 / (2 + lag))

    def init(params):
        surroundings.announce(axis_name)
        params = trees.materialize(params)

        def start():
            wide = jax.tree.map(jnp.copy, trees.widen(params))  # none is donated twice
            return CompressedState(wide, optax.tree.full_like(wide, _UNUSED))

        if len(matrices) == 1:
            return start()
        return ChangingState(jnp.zeros([], jnp.int32), tuple(start() for _ in matrices))

    def update(updates, state, params=None, *, known_specs=None, **extra_args):
        del extra_args
        if axis_name is None:
            surroundings.warn_if_averaged(updates)
            return updates, state
        axis = surroundings.resolve(axis_name)
        params = surroundings.check_average(params)
        mixing.check_learners(params, topology.num_learners, axis)
        unmapped.check(axis, state, own_state=state, own_weights=params)
        savings.note_gradients(updates, axis)
        state = _begin_at(params, state, axis)
        specs = shards.find_specs(params, known_specs or {}, axis)
        updates = non_finite.leave_out_bad(updates)
        local = optax.tree.add(trees.widen(params), updates)

        def exchange_by(matrix):
            def exchange(copies):
                place = matrices.index(matrix)
                messages = find_messages(matrix)
                send = functools.partial(_exchange, code=code, messages=messages, axis_name=axis)
                if surroundings.are_nodes() and shards.inner_axes(axis):
                    send = _on_own_parts(send, specs)
                copy = send(local, copies[place])
                return copy.pull, (*copies[:place], copy, *copies[place + 1 :])

            return exchange

        if isinstance(state, ChangingState):
            pull, copies = mixing.choose(exchange_by, topology, state.step, axis)(state.copies)
            state = ChangingState(jnp.asarray(optax.safe_increment(state.step)), copies)
        else:
            pull, (state,) = exchange_by(matrices[0])((state,))
        return jax.tree.map(lambda u, p: (u + rate * p).astype(u.dtype), updates, pull), state

    return optax.GradientTransformationExtraArgs(init, update)


def _begin_at(params: Any, state: Any, axis_name: str) -> Any:
    """Makes the weights of the first step the public copies; changes no later state."""
    copies = state.copies if isinstance(state, ChangingState) else (state,)
    pulls = [x for x in jax.tree.leaves(copies[0].pull) if x.size]
    if not pulls:
        return state
    is_unused = jnp.all(min(pulls, key=jnp.size) == _UNUSED)
    is_first = collectives.share_step(is_unused.astype(jnp.int32), axis_name) == 1
    publics = [copy.public for copy in copies]
    publics = first_weights.adopt(publics, [params] * len(copies), is_first, axis_name)
    copies = tuple(
        CompressedState(public, jax.tree.map(lambda x: jnp.where(is_first, 0, x), copy.pull))
        for public, copy in zip(publics, copies, strict=True)
    )
    return state._replace(copies=copies) if isinstance(state, ChangingState) else copies[0]


def _on_own_parts(exchange: Callable[..., Any], specs: list[jax.P]) -> Callable[..., Any]:
    """Lets each device of a node encode and exchange its own part of the weights."""

    def call(local: Any, copy: CompressedState) -> CompressedState:
        copy_specs = CompressedState(specs, specs)
        on_parts = shards.on_shards(exchange, (specs, copy_specs), copy_specs)
        new = on_parts(jax.tree.leaves(local), CompressedState(*map(jax.tree.leaves, copy)))
        return jax.tree.structure(copy).unflatten(jax.tree.leaves(new))

    return call


def _exchange(
    local: Any, copy: CompressedState, code: Code, messages: tuple[Message, ...], axis_name: str
) -> CompressedState:
    """Sends the difference of the weights `local` to their public copy, and hears the neighbors."""
    sent = jax.tree.map(lambda y, p: code.encode(y - p), local, copy.public)

    def decode(encoded: Any) -> Any:
        return jax.tree.map(lambda like, x: code.decode(x, like), copy.public, encoded)

    change, pull = decode(sent), copy.pull
    for sources, weights in messages:
        receive = functools.partial(collectives.receive, sources=sources, axis_name=axis_name)
        difference = optax.tree.sub(decode(buckets.map_packed(receive, sent, axis_name)), change)
        weight = jnp.asarray(weights)[jax.lax.axis_index(axis_name)]
        pull = optax.tree.add_scale(pull, weight, difference)
    return CompressedState(optax.tree.add(copy.public, change), pull)
