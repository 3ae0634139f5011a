"""Communication volume of a compiled program, counted in its HLO.

The compiler decides what is communicated, so its own text is asked: collectives are found in the
optimized HLO of a program for several devices and counted along the calls from its entry. A loop
counts as often as it runs, of the branches of a conditional one runs, and the start and the end of
an asynchronous collective are one. `core.wire.volume` has the bytes of each kind of collective.

Gossip on a ring, two permutes of M bytes, sends no fewer bytes than a ring all-reduce, (n - 1) / n
of 2 M: it saves latency, 1 step of messages instead of 2 (n - 1), and the barrier. One-peer graphs
halve the bytes.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from ...core.gossip.messages import find_messages
from ...core.gossip.mixing import _MAX_REPLICAS_FOR_GATHER, _is_uniform
from ...core.gossip.mixing_matrix import Topology
from ...core.wire import hlo, volume


class Collective(NamedTuple):
    """A collective in the program."""

    kind: str  # "all-reduce", "collective-permute", ...
    payload: int  # bytes M, see `core.wire.volume`
    sent: float  # bytes that a device sends each time, averaged over devices
    times: float  # how often it runs in a call; branches count as equally likely


class Traffic(NamedTuple):
    """What a device sends in one call of a program."""

    mean: float  # bytes, branches equally likely
    most: float  # bytes, in the branches that send most
    collectives: tuple[Collective, ...]


def measure(compiled: Any) -> Traffic:
    """Counts the bytes that one device sends in one call of a compiled program.

    Args:
        compiled: what ``jax.jit(f).lower(...).compile()`` gives, or its text.

    Returns:
        A `Traffic`; all zero for a program of one device, such as learners under `vmap`.

    Raises:
        ValueError: if a loop with collectives has a number of trips that is not known when
            compiling.

    Example:
        >>> step = learners.parallelize(train_step, 8, engine="shard_map")
        >>> measure(step.lower(state, batch).compile()).mean
    """
    program = hlo.read(compiled)
    total = _count(program, program.entry)
    collectives = tuple(collective for collective in total.collectives if collective.payload)
    return total._replace(collectives=collectives)


def predict(topology: Topology, num_bytes: float) -> float:
    """What a learner sends in one step of gossip as `gossip.mix` compiles it, on average.

    Args:
        topology: who averages with whom.
        num_bytes: size of one learner's parameters.

    Returns:
        Bytes: one array for each message; with uniform weights over all, those of an all-reduce.
    """
    n = topology.num_learners
    sent = [
        2 * (n - 1)
        if n > _MAX_REPLICAS_FOR_GATHER and _is_uniform(mixing, n)
        else sum(i != source for x in find_messages(mixing) for i, source in enumerate(x.sources))
        for mixing in topology.mixings
    ]
    return num_bytes * sum(sent) / len(sent) / n


def _count(program: hlo.Program, name: str) -> Traffic:
    computation = program.computations[name]
    shapes = computation.shapes
    parts = [
        part
        for instruction in computation.instructions
        for part in count_instruction(program, instruction, shapes)
    ]
    return _sum(parts)


def count_instruction(
    program: hlo.Program, instruction: hlo.Instruction, shapes: dict[str, str]
) -> Iterator[Traffic]:
    """The traffic of one instruction with all that it calls, none or one `Traffic`.

    Args:
        program: the compiled program.
        instruction: an instruction of it.
        shapes: the shapes of the computation that it stands in.
    """
    kind, called = instruction.kind, instruction.called
    if kind == "while":
        body = _count(program, called[0])
        if body.most:
            yield _scale(body, count_trips(instruction))
    elif kind == "conditional":
        branches = [_count(program, name) for name in called]
        likely = _sum([_scale(branch, 1 / len(branches)) for branch in branches])
        yield likely._replace(most=max(branch.most for branch in branches))
    elif volume.is_collective(instruction):
        each_for_itself = np.arange(program.num_devices)
        kind, payload, sent, _, _ = volume.measure(instruction, shapes, each_for_itself)
        yield Traffic(sent, sent, (Collective(kind, payload, sent, 1.0),))
    elif volume.is_call(program, instruction):
        yield _count(program, called[0])


def _scale(traffic: Traffic, times: float) -> Traffic:
    collectives = tuple(
        collective._replace(times=collective.times * times) for collective in traffic.collectives
    )
    return Traffic(traffic.mean * times, traffic.most * times, collectives)


def _sum(parts: list[Traffic]) -> Traffic:
    return Traffic(
        sum(part.mean for part in parts),
        sum(part.most for part in parts),
        tuple(collective for part in parts for collective in part.collectives),
    )


def count_trips(loop: hlo.Instruction) -> int:
    """Returns how often a loop with collectives runs; refuses one of unknown length."""
    if loop.trip_count is None:
        raise ValueError(
            "`compiled` must have loops of known length around collectives, but "
            f"{loop.name} has none; use jax.lax.scan or a fori_loop of fixed bounds."
        )
    return loop.trip_count
