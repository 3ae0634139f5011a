"""Following states from zero field up, in steps small enough to recognize them.

From one field to the next, a state's name passes to the state with the largest overlap.  Where
levels cross, the outcome depends on the steps, so the steps must not depend on the fields that the
user asks for.  They form a ladder of their own: a step is halved if a state changes too much, and
doubled if all change little.  A requested field is solved from the rung below it, and is no rung.

`climb` loops in Python, so that one compiled solver serves any number of fields. `find_rungs` takes
the same steps in a compiled loop, for traced values.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ...core.jax_tools import varying
from ..tracing import array_module

KEPT = 0.8  # least squared overlap of each state with itself, from one rung to the next
HALVINGS = 8  # of the first step, at most

Found = dict[str, jax.Array]  # leaves [1, ...], with "coefficients" and "continuity"


class Rung(NamedTuple):
    """The followed states at one field of the ladder."""

    field: jax.Array  # []
    vectors: jax.Array  # [num_states, size]
    continuity: jax.Array  # [num_states]: the smallest squared overlap of all steps so far


def climb(
    solve: Callable[[float, jax.Array], Found],
    nowhere: jax.Array,
    fields: np.ndarray,
    first_step: float,
) -> dict[str, jax.Array]:
    """Solves an exciton at some fields.

    Args:
        solve: solves at one field, given the coefficients of the states at a lower one.
        nowhere: the coefficients to give at zero field.
        fields: ``[num]``, at least 0, in any order.
        first_step: of the ladder, in the unit of the fields.

    Returns:
        What `solve` finds, ``[num, ...]``; "continuity" is the smallest overlap up to each field.
    """
    pending, by_field = sorted(set(fields.tolist())), {}
    below, rung, step = 0.0, solve(0.0, nowhere), first_step
    if pending[0] == 0:
        by_field[pending.pop(0)] = rung
    kept = np.ones(rung["continuity"].shape)
    while pending:
        above = solve(below + step, rung["coefficients"])
        change = np.asarray(above["continuity"])
        is_accepted, next_step = _judge_step(change, kept, step, first_step)
        if not is_accepted:
            step = float(next_step)
            continue
        while pending and pending[0] <= below + step:
            field = pending.pop(0)
            solved = solve(field, rung["coefficients"])
            least = np.minimum(kept, solved["continuity"])
            by_field[field] = solved | {"continuity": least}
        kept, rung, below = np.minimum(kept, change), above, below + step
        step = float(next_step)
    # Joined by NumPy: JAX would compile a program for each leaf and each number of fields.
    joined = jax.tree.map(
        lambda *leaves: np.concatenate(leaves), *map(by_field.get, fields.tolist())
    )
    return jax.device_put(joined)


def find_rungs(
    advance: Callable[[jax.Array, jax.Array], tuple[jax.Array, jax.Array]],
    start: jax.Array,
    fields: jax.Array,
    first_step: float,
) -> Rung:
    """Finds the rung below each field, in a compiled loop that cannot be differentiated.

    Args:
        advance: maps a field and the states at a lower one to the states at that field, and their
            squared overlaps ``[num_states]`` across the step.
        start: the states at zero field, ``[num_states, size]``.
        fields: ``[num]``, at least 0, in any order.
        first_step: the first step of the ladder, in the unit of the fields.

    Returns:
        A `Rung` whose arrays have a leading axis ``[num]``.
    """
    highest = jnp.max(fields, where=jnp.isfinite(fields), initial=0.0)

    def select(condition: jax.Array, new: Rung, old: Rung) -> Rung:
        return jax.tree.map(functools.partial(jnp.where, condition), new, old)

    def try_step(carry: tuple[Rung, jax.Array, Rung]) -> tuple[Rung, jax.Array, Rung]:
        rung, step, below_fields = carry
        vectors, overlaps = advance(rung.field + step, rung.vectors)
        above = Rung(rung.field + step, vectors, jnp.minimum(rung.continuity, overlaps))
        is_accepted, step = _judge_step(overlaps, rung.continuity, step, first_step)
        rung = select(is_accepted, above, rung)
        return rung, step, jax.vmap(select, (0, None, 0))(rung.field < fields, rung, below_fields)

    ground = Rung(jnp.zeros((), fields.dtype), start, jnp.ones(len(start), fields.dtype))
    below_fields = jax.vmap(lambda _: ground)(fields)
    carry = ground, jnp.asarray(first_step, fields.dtype), below_fields
    return varying.while_loop(lambda carry: carry[0].field < highest, try_step, carry)[2]


def _judge_step(overlaps: Any, continuity: Any, step: Any, first_step: float) -> tuple[Any, Any]:
    """Returns whether a step is accepted, and the size of the next one to try.

    `overlaps` are the states' squared overlaps across this step, and `continuity` the smallest ones
    before it. A state that is lost already does not count.
    """
    xp = array_module(overlaps)
    lowest = xp.min(overlaps, where=continuity >= KEPT, initial=1.0)
    loses_state = lowest < KEPT
    is_retried = loses_state & (step > first_step / 2**HALVINGS)
    is_easy = lowest > 0.5 * (1 + KEPT)
    # A state that even the smallest step loses needs no more small steps.
    sizes = [step / 2, first_step, 2 * step]
    return ~is_retried, xp.select([is_retried, loses_state, is_easy], sizes, step)
