"""Each cell of the table in the module's docstring is what the planner does, and is right."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.mesh_nodes.mapping import Nodes
from gossamer.core.mesh_nodes.partitioning import evaluation, local_sums, operations, planning
from gossamer.core.mesh_nodes.partitioning.control_flow import Context
from gossamer.core.mesh_nodes.partitioning.distributions import (
    PARTIAL,
    REPLICATED,
    VARYING,
    Kind,
    shard_evenly,
)
from gossamer.core.mesh_nodes.partitioning.plans import Value

from ..programs import make_mesh

SHAPE = 1, 1, 4  # as of a convolution, with the examples last
HELD = {"R": REPLICATED, "V": VARYING, "P": PARTIAL, "S": shard_evenly(SHAPE, 2, 2)}
FIRST, SECOND, NOISE = np.random.default_rng(0).uniform(1, 2, (3, *SHAPE)).astype("f4")
ON_WHOLE_ARRAYS = jax.lax.add, jax.lax.mul, jax.lax.max
WITH_EXAMPLES = (
    lambda x, y: jnp.concatenate([x, y, FIRST[..., :1]], axis=2),  # which cuts between nodes
    lambda x, y: jax.lax.conv(x, y, (1,), "VALID"),
    lambda x, y: jax.lax.sort((x, y), num_keys=2)[1],
    jax.lax.max,
    lambda x, y: jax.lax.dot_general(x, y, (((2,), (2,)), ((), ()))),
)
ROWS = re.findall(r"^    ([RVPS]) ([RVPS])  +(.*)$", operations.__doc__, re.MULTILINE)
CELLS = [
    pytest.param(first, second, column, cell, id=f"{first}{second}-{column}")
    for first, second, cells in ROWS
    for column, cell in enumerate(re.split("  +", cells))
    if cell != "-"
]


def on_two_nodes(array, letter):
    if letter == "S":
        return np.stack(np.split(array, 2, axis=2))
    noise = NOISE[..., : array.shape[-1]] * (letter == "P")
    return np.stack([array + noise, array - noise])


def test_the_table_has_every_pair():
    assert len({frozenset(row[:2]) for row in ROWS}) == 10


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(("first", "second", "column", "cell"), CELLS)
def test_a_cell(first, second, column, cell):
    function = (WITH_EXAMPLES if second == "S" else ON_WHOLE_ARRAYS)[column]
    arrays = FIRST, SECOND
    if (first, second, column) == ("P", "P", 1):  # Of two arrays of one size, both are completed.
        arrays = FIRST, SECOND[..., :1]
    nodes, nothing = Nodes(make_mesh(2, 1), "learner"), frozenset()
    planner = planning.Planner(nodes, set(), local_sums.LocalSums(nothing, nothing), times=None)
    inputs = [Value(HELD[letter], needs_total=True) for letter in (first, second)]
    plan, _ = planner.plan(jax.make_jaxpr(function)(*arrays), inputs, Context())

    (instruction,) = plan.instructions
    sent = {route[0].kind for route in instruction.operands if REPLICATED in route[1:]}
    words = {Kind.PARTIAL: ["total"], Kind.SHARDED: ["gather"]}
    message = ["both"] if len(sent) == 2 else words[sent.pop()] if sent else []
    assert [instruction.results[-1][0].kind.name[0], *message] == cell.split()

    plan = plan._replace(results=[(*route, REPLICATED) for route in plan.results])
    letters = first, second

    def on_node(parts):
        own = [
            x if held == "R" else part for x, part, held in zip(arrays, parts, letters, strict=True)
        ]
        return evaluation.evaluate(plan, own, nodes)[0]

    with jax.set_mesh(nodes.mesh):
        found = jax.jit(nodes.vmap(on_node, 0))(list(map(on_two_nodes, arrays, letters)))
    np.testing.assert_allclose(np.asarray(found)[-1], function(*arrays), rtol=1e-6)
