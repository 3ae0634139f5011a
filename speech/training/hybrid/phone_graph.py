"""The denominator graph of lattice-free MMI, estimated from the training transcripts.

It is an unsmoothed phone trigram, within and across words. A phone with its right context is a
chain of states; chains with the same phone, successor and tied states are merged. Each ends in the
*junction* of its (phone, successor) pair, whose outgoing arcs are weighted by their counts.

References:
    D. Povey et al., "Purely sequence-trained neural networks for ASR based on lattice-free MMI",
        Interspeech 2016.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ...graphs.hmm.alignment import STAY
from ...graphs.hmm.state_graph import StateGraph

WITHIN = -1
"""The junction of a state that is not the last one of its phone."""
_SETTLING = 200  # frames until the initial state is forgotten

_Node = tuple[str, str, tuple[int, ...]]  # phone, next phone, tied states
_Junction = tuple[str, str]  # phone, next phone


class PhoneGraph(NamedTuple):
    """States, each of which also has a loop of probability STAY."""

    pdfs: np.ndarray  # [states] int32, the tied state of each
    first: np.ndarray  # [states] float32, initial probabilities
    sources: np.ndarray  # [arcs] int32 junctions
    targets: np.ndarray  # [arcs] int32, ascending
    weights: np.ndarray  # [arcs] float32 probabilities, summing to 1 - STAY per junction
    junctions: np.ndarray | None = None
    """``[states]`` int32, ascending, the junction that each leads to; WITHIN where the next state
    follows. None means a junction after each state."""


def unite(graphs: Iterable[StateGraph]) -> PhoneGraph:
    """Builds the denominator graph from utterance graphs that share their tied states.

    It is a phone trigram over HMM states, which stands for all competing transcripts in MMI
    training. A node is a chain of states, identified by (phone, next phone, tied states). It ends
    in the junction (phone, next phone), whose arcs lead to further nodes in proportion to their
    counts in `graphs`.
    """
    arcs: Counter[tuple[_Junction, _Node]] = Counter()
    begins: Counter[_Node] = Counter()
    for graph in graphs:
        nodes = dict(_read_nodes(graph))
        node_by_last_state = {first + len(node[2]) - 1: node for first, node in nodes.items()}
        for first, node in nodes.items():
            before = graph.predecessors[first]
            arcs.update(
                (node_by_last_state[last][:2], node) for last in before[before >= 0].tolist()
            )
            begins[node] += bool(graph.is_first[first])
    if not begins:
        raise ValueError("`graphs` must hold the graph of an utterance, got none.")
    nodes = sorted(begins)  # and so by junctions
    junction_ids = {
        junction: i for i, junction in enumerate(dict.fromkeys(node[:2] for node in nodes))
    }
    # The chains are laid end to end, which numbers all their states.
    sizes = np.array([len(pdfs) for _, _, pdfs in nodes])
    lasts = np.cumsum(sizes) - 1
    junctions = np.full(sizes.sum(), WITHIN, np.int32)
    junctions[lasts] = [junction_ids[node[:2]] for node in nodes]
    firsts = dict(zip(nodes, (lasts - sizes + 1).tolist(), strict=True))
    rows = sorted(
        (firsts[node], junction_ids[source], count) for (source, node), count in arcs.items()
    )
    targets, sources, counts = np.array(rows, np.int64).reshape(-1, 3).T
    first = np.zeros(len(junctions), np.float32)
    first[[firsts[node] for node in begins]] = list(begins.values())
    graph = PhoneGraph(
        np.concatenate([pdfs for _, _, pdfs in nodes]).astype(np.int32),
        first / first.sum(),
        sources.astype(np.int32),
        targets.astype(np.int32),
        # A junction's arcs share the probability that the self-loop leaves.
        ((1 - STAY) * counts / np.bincount(sources, counts)[sources]).astype(np.float32),
        junctions,
    )
    # The initial distribution becomes the one that the graph settles to over many frames.
    return graph._replace(first=_settle(graph))


def _read_nodes(graph: StateGraph) -> Iterator[tuple[int, _Node]]:
    """The phones of an utterance with their right context, by their first states."""
    firsts = [index for index, context in enumerate(graph.contexts) if context.state == 0]
    for first, end in zip(firsts, [*firsts[1:], len(graph.contexts)], strict=True):
        context = graph.contexts[first]
        yield first, (context.phone, context.right, tuple(graph.pdfs[first:end].tolist()))


def move(graph: PhoneGraph, before: jax.Array) -> jax.Array:
    """Advances ``[states, batch]`` probabilities by one frame.

    This is a product with the graph's transition matrix. Each state keeps the share `STAY` of its
    probability. The rest goes to the next state of its phone or, from a phone's last state, through
    a junction and its weighted arcs to the first states of other phones.
    """
    junctions = np.arange(len(graph.pdfs)) if graph.junctions is None else graph.junctions
    within = junctions == WITHIN
    lasts = np.flatnonzero(~within)
    at_junctions = _sum_rows(before[lasts], junctions[lasts], int(junctions[-1]) + 1)
    arriving = _sum_rows(
        at_junctions[graph.sources] * graph.weights[:, None], graph.targets, len(before)
    )
    from_previous = jnp.asarray((1 - STAY) * np.roll(within, 1)[:, None], before.dtype)
    return STAY * before + arriving + from_previous * jnp.roll(before, 1, axis=0)


def _sum_rows(rows: jax.Array, groups: np.ndarray, number: int) -> jax.Array:
    return jax.ops.segment_sum(rows, groups, number, indices_are_sorted=True)


def _settle(graph: PhoneGraph) -> np.ndarray:
    """The state distribution after `_SETTLING` frames, near the stationary one."""
    advance = jax.jit(partial(move, graph))
    probs = jnp.asarray(graph.first)[:, None]
    for _ in range(_SETTLING):
        probs = advance(probs)
    return np.asarray(probs / probs.sum())[:, 0]
