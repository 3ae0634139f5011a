"""Chooses the checkpoints that a folder keeps.

These are the newest few, and the last one in which an array was finite. Provisional checkpoints,
which were written after an exception, displace no regular one until a regular one follows them.

A checkpoint's manifest has its findings, which describe each array that holds NaN or infinity, and
the name of the exception after which it was written, if any.
"""

from collections.abc import Iterator, Mapping

from .manifest import Manifest

_Problems = set[tuple[str, str]]  # the name of an array, and what is wrong with it


def find_old(
    manifests: Mapping[int, Manifest | None], keep: int
) -> Iterator[tuple[int, str | None]]:
    """Yields each step beyond the newest `keep`, with a reason to keep it or None.

    The reason is the name of an array that is healthier there than in all newer checkpoints.

    Args:
        manifests: the manifest of each checkpoint by step; None for a damaged one.
        keep: the number of newest checkpoints to keep.
    """
    provisional = _list_provisional(manifests)
    newer_problems: _Problems | None = None  # the problems of every newer checkpoint
    for position, step in enumerate(sorted(manifests, reverse=True)):
        found = manifests[step]
        # A damaged checkpoint counts as no better than the newer ones.
        problems = newer_problems if found is None else _list_problems(found)
        # The problems that all newer checkpoints have, and this one has not: a reason to keep it.
        newer_only_problems = (newer_problems or set()) - (problems or set())
        # Provisional checkpoints, saved after an exception, do not make a regular one older.
        age = position if step in provisional else position - len(provisional)
        if age >= keep:
            yield step, min(newer_only_problems)[0] if newer_only_problems else None
        newer_problems = (
            problems if newer_problems is None else newer_problems - newer_only_problems
        )


def _list_provisional(manifests: Mapping[int, Manifest | None]) -> list[int]:
    """Lists the steps of the provisional checkpoints after the last regular one."""
    steps = []
    for step in sorted(manifests, reverse=True):
        found = manifests[step]
        if found is None or found.exception is None:
            break
        steps.append(step)
    return steps


def _list_problems(manifest: Manifest) -> _Problems:
    """Returns a pair (array name, severity) for each severity that an array reaches."""
    problems = set()
    for name, finding in manifest.findings.items():
        problems.add((name, "not finite"))
        if finding.is_mostly_affected:
            problems.add((name, "mostly not finite"))
        if finding.is_wholly_affected:
            problems.add((name, "wholly not finite"))
    return problems
