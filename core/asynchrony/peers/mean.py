"""The mean of the weights of all living peers that may average with each other."""

import numpy as np

from . import halves, standing, transfers
from .calls import Calls, Declined, Fetch, Visit, patience
from .member import Member
from .standing import Standing


def fetch_mean(calls: Calls, member: Member) -> tuple[list[np.ndarray], int]:
    """Fetches the mean, and the number of peers in it. A loser takes the winner's side."""
    others = _visit_all(calls, member)
    own = member.last_word()
    if isinstance(own, Declined):
        raise ValueError(
            "`average` cannot read this peer's latest parameters, because their buffers were "
            "donated to a training step. Pass the parameters returned by that step to `mix` before "
            "you call `average`."
        )
    side, mean, number = own.standing, list(own.params), 1
    del own
    standing.check_finite(side)

    def belongs(other: Standing) -> bool:
        return standing.judge(side, other) is None

    names = [other.name for other in others if other.name != side.name and belongs(other)]
    # Small weights are fetched from several peers at once, to save round trips.
    at_once = max(1, transfers.BATCH_BYTES // max(member.num_bytes, 1))
    seconds = patience(at_once * member.num_bytes)
    for first in range(0, len(names), at_once):
        for name, begun in calls.ask_all(names[first:][:at_once], Fetch(member.digest), seconds):
            theirs = transfers.complete(calls, name, begun, seconds)
            if theirs is not None and belongs(theirs.standing):
                number += 1
                # After which it is the mean of `number` peers.
                _move_toward(mean, theirs.params, 1 / number)
    return mean, number


def _move_toward(mean: list[np.ndarray], arrays: list[np.ndarray], share: float) -> None:
    """Moves a running mean, and empties `arrays`. Unlike a sum, it keeps constants as they are."""
    for index in reversed(range(len(mean))):
        mean[index] = mean[index] + halves.difference(arrays.pop(), mean[index], share)


def _visit_all(calls: Calls, member: Member) -> list[Standing]:
    """Returns the standings of the others, each of which has been judged against this peer's."""
    if not calls.transport.peers or isinstance(own := member.weights(), Declined):
        return []
    visit = Visit(member.digest, own.standing)
    del own
    replies = calls.ask_all(calls.transport.peers, visit, patience(member.num_bytes))
    others = [reply for _, reply in replies if isinstance(reply, Standing)]
    # A loser takes the weights of the first winner that it meets, so the most trained come first.
    for other in sorted(others, key=lambda other: -other.version.progress):
        member.compare(visit.standing, other)
    return others
