"""The bytes that the collectives of a compiled program send from one node to others.

A node is a set of devices, or a single one. What stays inside a node is not counted. A collective
has groups of g devices, k of them in each of m nodes. With a payload of M bytes each of these nodes
sends, by the ring algorithms,

    all-reduce 2 (m - 1) / m M      all-gather, reduce-scatter (m - 1) / m M
    all-to-all k (g - k) / g M      collective-permute M for each pair that leaves it

M is the whole result of a gather, and one device's operand otherwise.

A program is the parsed HLO of a compiled step, and a message is one collective in it. An
instruction's `rest` is the text of its operands and attributes. A mark is a named scope of `notes`
in that text, which says in what fraction of the training steps a branch runs.

References:
    P. Patarasuk, X. Yuan, "Bandwidth optimal all-reduce algorithms for clusters of workstations",
        2009, Journal of Parallel and Distributed Computing 69.
"""

import math
from typing import NamedTuple

import numpy as np

from . import hlo, notes

KINDS = (
    "all-reduce",
    "all-gather",
    "reduce-scatter",
    "all-to-all",
    "ragged-all-to-all",
    "collective-broadcast",
    "collective-permute",
)
IN_OPEN_LOOP = "in a loop of unknown length, counted once: "  # begins a message's `source`


class Message(NamedTuple):
    """A collective of a step."""

    kind: str  # one of `KINDS`
    payload: int  # bytes M, see the module
    sent: float  # bytes that leave a node each time, averaged over the nodes
    times: float  # how often it runs in a step of a long training
    source: str  # the operation of JAX that it comes from


def list_messages(
    program: hlo.Program, node_of: np.ndarray, *, with_periodic: bool = True
) -> list[Message]:
    """Lists the collectives that cross nodes; of a conditional, its most expensive branch.

    Args:
        program: a compiled step.
        node_of: [devices], the node of each device, in the order of the program's mesh.
        with_periodic: whether to include branches that run in only a share of the steps.
    """

    def list_in_computation(name: str, counted: set[float]) -> list[Message]:
        """Lists the messages of an HLO computation, and of those that it calls.

        `counted` has the fractions of steps in which the enclosing branches run, such as {0.1}
        inside a branch that runs once in 10 steps. The callers apply those themselves.
        """
        messages, computation = [], program.computations[name]
        shapes = computation.shapes
        for instruction in computation.instructions:
            if is_collective(instruction):
                messages.append(measure(instruction, shapes, node_of))
            elif instruction.kind == "conditional":
                branches = (list_in_branch(branch, counted) for branch in instruction.called)
                messages += max(branches, key=total_bytes)
            # `in_place.only_if` writes a branch as a loop that runs at most once, and marks it so.
            elif instruction.kind == "while" and notes.is_branch(instruction.rest):
                messages += list_in_branch(instruction.called[0], counted)
            elif instruction.kind == "while":
                parts = (*instruction.called, *instruction.condition)
                per_iteration = [
                    message for part in parts for message in list_in_computation(part, counted)
                ]
                if instruction.trip_count is None:
                    messages += [x._replace(source=IN_OPEN_LOOP + x.source) for x in per_iteration]
                else:
                    messages += _repeat(per_iteration, instruction.trip_count)
            elif is_call(program, instruction):
                messages += list_in_computation(instruction.called[0], counted)
        return [message for message in messages if message.sent and message.times]

    def list_in_branch(name: str, counted: set[float]) -> list[Message]:
        """Lists a branch's messages, weighted by the fraction of steps that take the branch.

        A branch that runs once in 5 steps of an enclosing one that runs once in 10 has both marks,
        {0.2, 0.1}. `counted` then is {0.1}, which the caller applies, so the weight here is 0.2.
        """
        # Compilers merge collectives and drop their names, so any operation may bear the mark.
        text = "".join(x.rest for x in program.computations[name].instructions)
        fractions = notes.find_shares(text)
        fraction = math.prod(fractions - counted)
        if fraction < 1 and not with_periodic:
            return []
        return _repeat(list_in_computation(name, counted | fractions), fraction)

    return list_in_computation(program.entry, set())


def total_bytes(messages: list[Message]) -> float:
    """Counts the bytes that a node sends in a step, on average."""
    return sum(message.sent * message.times for message in messages)


def is_collective(instruction: hlo.Instruction) -> bool:
    """Returns whether an instruction is a collective, or starts an asynchronous one."""
    return instruction.kind.removesuffix("-start") in KINDS


def is_call(program: hlo.Program, instruction: hlo.Instruction) -> bool:
    """Whether an instruction calls a computation whose collectives should be counted here.

    On a TPU, one collective is spread over several fusions; only the one that starts it counts.
    """
    if not instruction.called or instruction.kind in ("async-update", "async-done"):
        return False
    called = program.computations[instruction.called[0]]
    has_part_of_collective = bool(called.chains())
    if not has_part_of_collective:
        return True
    starts_collective = bool(called.chains("Start"))
    return starts_collective


def measure(collective: hlo.Instruction, shapes: dict[str, str], node_of: np.ndarray) -> Message:
    """Computes the inter-node bytes of one collective; `shapes` maps operand names to shapes."""
    kind = collective.kind.removesuffix("-start")
    payload = sum(hlo.num_bytes(shapes[name]) for name in collective.operands)
    groups = hlo.device_groups(collective, len(node_of))
    if kind == "all-gather":
        payload *= len(groups[0])  # M is the result of a gather

    def payloads_sent(group: list[int]) -> float:
        """Counts the payloads that all nodes of a group of devices send together.

        These are the module's formulas, summed over the m nodes. An all-reduce over 8 devices in 2
        nodes gives 2: each node sends one payload.
        """
        _, devices_in_node = np.unique(node_of[group], return_counts=True)  # k for each of m nodes
        if kind.endswith("all-to-all"):
            # Each of a node's k devices sends the fraction (g - k) / g of its payload elsewhere.
            fraction_leaving = 1 - devices_in_node / len(group)
            return float(devices_in_node @ fraction_leaving)
        num_nodes = len(devices_in_node)
        if kind == "all-reduce":
            return 2 * (num_nodes - 1)
        # This also holds for a permute, whose groups are pairs: 1 if the pair joins two nodes.
        return num_nodes - 1

    sent = payload * sum(map(payloads_sent, groups)) / len(np.unique(node_of))
    source = hlo.find(r'op_name="([^"]*)"', collective.rest) or ""
    return Message(kind, payload, sent, 1.0, source)


def _repeat(messages: list[Message], times: float) -> list[Message]:
    return [message._replace(times=message.times * times) for message in messages]
