"""Gossip that sends compressed weights: CHOCO-SGD.

What compression leaves out would be lost if learners averaged what they receive.  So every learner
keeps a public copy p_i of its weights, which its neighbors can follow, and sends the compressed
difference to it only:

    y_i = x_i + u_i                             the local update
    q_i = C(y_i - p_i),    p_i <- p_i + q_i     what travels
    x_i = y_i + g sum_j W_ij (p_j - p_i)        the average, of public copies

The sum over neighbors is kept up to date by the q_j that arrive.  Over all learners it is zero, so
the mean of the weights moves as without compression.  A state has twice the size of the weights.

References:
    A. Koloskova, S. U. Stich, M. Jaggi, "Decentralized Stochastic Optimization and Gossip
        Algorithms with Compressed Communication", 2019, arXiv:1902.00340.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from .. import integers
from ..gossip import mixing, surroundings
from ..gossip.messages import find_messages
from ..gossip.mixing_matrix import Topology
from .selection import CHUNKWISE, Selection


class Code(NamedTuple):
    """A lossy encoding of an array in fewer bytes."""

    encode: Callable[[jax.Array], Any]
    """x -> pytree of arrays"""
    decode: Callable[[Any, jax.Array], jax.Array]
    """(what `encode` gave, an array like x) -> about x"""


class CompressedState(NamedTuple):
    """State of `compressed_mix`."""

    public: Any  # p, shapes of the parameters, float32 or better
    pull: Any  # sum_j W_ij (p_j - p_i), of the same shapes and dtypes as `public`


def few_bits(bits: int = 8) -> Code:
    """A code for `compressed_mix`: integers of 2, 3, 4 or 8 bits, with one scale for each array.

    Example:
        >>> packed, unit = few_bits(4).encode(jnp.arange(8.0))
        >>> packed.nbytes, float(unit)
        (4, 1.0)
    """
    if bits not in integers.BITS:
        raise ValueError(f"`bits` must be one of {integers.BITS}, got {bits}.")
    most = 2 ** (bits - 1) - 1

    def encode(x):
        unit = jnp.max(jnp.abs(x), initial=0.0) / most
        codes = jnp.round(x / jnp.where(unit > 0, unit, 1)).reshape(-1)
        return integers.pack(codes, bits, axis=0), unit

    def decode(message, like):
        codes, unit = message
        return unit * integers.unpack(codes, bits, (like.size,), axis=0).reshape(like.shape)

    return Code(encode, decode)


def largest(rate: float, selection: Selection = CHUNKWISE) -> Code:
    """A code for `compressed_mix`: the largest of every `rate` elements, with their positions.

    Example:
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

    return Code(encode, decode)


def compressed_mix(
    topology: Topology,
    code: Code,
    *,
    rate: float = 1.0,
    axis_name: str | None = "learner",
) -> optax.GradientTransformationExtraArgs:
    """Averages the weights of neighbors by compressed messages; last in an optax chain.

    Start all learners from identical parameters.

    Args:
        topology: who averages with whom, the same in every step.
        code: how weights are sent, such as `few_bits(4)` or `largest(100)`.
        rate: g in (0, 1]: how far a learner goes towards its neighbors.  Coarser codes need less:
            1 for 8 bits, some 0.1 for one element of a hundred.
        axis_name: the axis of learners; None for a single learner, where this is the identity.

    Example:
        >>> optimizer = optax.chain(optax.adam(1e-3), compressed_mix(topology.ring(8), few_bits(4)))
    """
    if topology.period > 1:
        raise ValueError(
            f"`topology` must be the same in every step, got one of period {topology.period}: "
            "public copies follow fixed neighbors."
        )
    if not 0.0 < rate <= 1.0:
        raise ValueError(f"`rate` must be above 0 and at most 1, got {rate}.")
    messages = find_messages(topology.mixings[0])

    def init(params):
        wide = jax.tree.map(_widen, params)
        return CompressedState(wide, jax.tree.map(jnp.zeros_like, wide))

    def update(updates, state, params=None, **extra_args):
        del extra_args
        if axis_name is None:
            return updates, state
        params = surroundings.check_average(params)
        mixing.check_learners(params, topology.num_learners, axis_name)
        updates = mixing.leave_out_bad(updates)

        def exchange(x, u, public, pull):
            local = _widen(x) + u
            sent = code.encode(local - public)
            change = code.decode(sent, public)
            for sources, weights in messages:
                pairs = [(source, i) for i, source in enumerate(sources)]
                received = jax.lax.ppermute(sent, axis_name, pairs)
                weight = jnp.asarray(weights, public.dtype)[jax.lax.axis_index(axis_name)]
                pull = pull + weight * (code.decode(received, public) - change)
            moved = local + rate * pull - _widen(x)
            return moved.astype(u.dtype), public + change, pull

        results = jax.tree.map(exchange, params, updates, state.public, state.pull)
        updates, public, pull = jax.tree.transpose(jax.tree.structure(params), None, results)
        return updates, CompressedState(public, pull)

    return optax.GradientTransformationExtraArgs(init, update)


def _widen(x: jax.Array) -> jax.Array:
    return x.astype(jnp.promote_types(x.dtype, jnp.float32))
