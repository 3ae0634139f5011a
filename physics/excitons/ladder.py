"""Following states from zero field up, in steps small enough to recognize them.

From one field to the next, a state's name passes to the state with the largest overlap.  Where
levels cross, the outcome depends on the steps, so the steps must not depend on the fields that the
user asks for.  They form a ladder of their own: a step is halved if a state changes too much, and
doubled if all change little.  A requested field is solved from the rung below it, and is no rung.
"""

from collections.abc import Callable

import jax
import numpy as np

KEPT = 0.8  # least squared overlap of each state with itself, from one rung to the next
HALVINGS = 8  # of the first step, at most

Found = dict[str, jax.Array]  # leaves [1, ...], with "coefficients" and "continuity"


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
        is_followed = kept >= KEPT
        lowest = change[is_followed].min(initial=1.0)
        if lowest < KEPT and step > first_step / 2**HALVINGS:
            step /= 2
            continue
        while pending and pending[0] <= below + step:
            field = pending.pop(0)
            solved = solve(field, rung["coefficients"])
            least = np.minimum(kept, solved["continuity"])
            by_field[field] = solved | {"continuity": least}
        kept, rung, below = np.minimum(kept, change), above, below + step
        if lowest < KEPT:
            step = first_step  # what is lost needs no small steps
        elif lowest > 0.5 * (1 + KEPT):
            step *= 2
    # Joined by NumPy: JAX would compile a program for each leaf and each number of fields.
    joined = jax.tree.map(
        lambda *leaves: np.concatenate(leaves), *map(by_field.get, fields.tolist())
    )
    return jax.device_put(joined)
